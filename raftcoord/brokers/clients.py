"""From the URL of a broker to the client that a process has for it.

Invariants:
  1. A process has one client for each URL and settings. A forked child goes on with a session of its own.
  2. No error and no text for display contains the token of a URL.
  3. A URL without hosts never starts a cluster: each worker would have one that nobody else reaches.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final, NamedTuple
from urllib.parse import unquote

from raftcoord import Client
from raftcoord.client.addresses import address_from_environment, parse_addresses
from raftcoord.client.timeouts import Timeout
from raftcoord.protocol.errors import Indeterminate, NotApplied

SCHEME: Final = "raftcoord://"
_URL_FORMAT: Final = f"{SCHEME}host:7400,host:7400,host:7400/namespace"


class BrokerConfig(NamedTuple):
    """What a URL says, and how its client behaves.

    Attributes:
        address: "" if the URL names no host.
        token: None takes that of the environment.
    """

    address: str
    namespace: str
    token: str | None = None
    session_ttl: Timeout = "10s"
    timeout: Timeout = "30s"

    def __repr__(self) -> str:
        return f"<BrokerConfig {self.address}/{self.namespace}>"


def parse_url(url: str, namespace: str) -> BrokerConfig:
    """Read `raftcoord://[:token@][host[:port],…][/namespace]`. Raises ValueError.

    Args:
        namespace: if the URL names none.
    """
    if not url.startswith(SCHEME):
        raise ValueError(f"the URL of a broker must begin with {SCHEME}, as in {_URL_FORMAT}")
    user, _, rest = url.removeprefix(SCHEME).rpartition("@")
    if "?" in rest:
        raise ValueError(f"the URL of a broker takes no options after '?': write {_URL_FORMAT}")
    hosts, _, path = rest.partition("/")
    try:
        address = ",".join(parse_addresses(hosts)) if hosts else ""
    except ValueError:  # its text may quote a token whose @ is missing
        raise ValueError(f"the hosts in the URL of the broker are not valid: write {_URL_FORMAT}") from None
    return BrokerConfig(
        address, unquote(path.strip("/")) or namespace, unquote(user.rpartition(":")[2]) or None
    )


def redact_url(url: str, mask: str = "**") -> str:
    """Return a URL that may be shown."""
    _, has_token, rest = url.removeprefix(SCHEME).rpartition("@")
    return f"{SCHEME}:{mask}@{rest}" if has_token else url


_clients: Final[dict[BrokerConfig, Client]] = {}  # no lock: a fork could inherit it while it is held


def client_for_config(config: BrokerConfig) -> Client:
    """Return the client of this process. Raises ConnectionError if there is no address."""
    client = _clients.get(config)
    if client is not None and not client.closed:
        return client
    if not config.address:
        client = _clients[config] = client_for_config(config._replace(address=_default_address()))
        return client
    if client is not None:
        _clients.pop(config, None)
    new = Client(
        config.address,
        namespace=config.namespace,
        token=config.token,
        session_ttl=config.session_ttl,
        timeout=config.timeout,
        set_as_default=False,
    )
    return _clients.setdefault(config, new)  # if another thread was quicker: this one has no connection yet


def _default_address() -> str:
    from raftcoord.local.shared_cluster import find_cluster

    address = address_from_environment() or find_cluster()
    if address is None:
        raise ConnectionError(
            f"the broker's URL names no host: write {_URL_FORMAT}, set RAFTCOORD_ADDRESS, or run `raftcoord up`"
        )
    return address


@contextlib.contextmanager
def raise_outages_as(kind: type[Exception] = ConnectionError) -> Iterator[None]:
    """Raise this kind of error for all that may succeed later. Refusals of the cluster stay what they are.

    Most errors of an outage are a `TimeoutError`, which the loops of Celery take for "no message yet".
    """
    try:
        yield
    except (NotApplied, Indeterminate) as error:
        raise kind(str(error)) from error
