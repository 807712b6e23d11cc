"""Replica addresses: parses "host:port,host:port" lists, and tracks the addresses that replicas advertise.

This module does no I/O, apart from reading environment variables and logging.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple, TypeAlias

from raftcoord.client.logs import get_logger
from raftcoord.protocol.addresses import join_address, parse_address

Addresses: TypeAlias = tuple[str, ...]

ADDRESS_ENVIRONMENT: Final = "RAFTCOORD_ADDRESS"
REQUIRE_ADDRESS_ENVIRONMENT: Final = "RAFTCOORD_REQUIRE_ADDRESS"
RECORD_FAILURES_ENVIRONMENT: Final = "RAFTCOORD_RECORD_FAILURES"
NAMESPACE_ENVIRONMENT: Final = "RAFTCOORD_NAMESPACE"
PORT_DEFAULT: Final = 7400
ADDRESSES_MAX: Final = 100

logger = get_logger(__name__)
_warned_ports: Final[set[str]] = set()


def parse_addresses(address: str | Iterable[str]) -> Addresses:
    """Parse a comma-separated string or an iterable of strings into unique "host:port" addresses, in order.

    Raises:
        TypeError: `address` is neither a string nor an iterable of strings.
        ValueError: there are no addresses or too many, or an address is malformed.
    """
    parts = address.split(",") if isinstance(address, str) else address
    parts = list(parts) if isinstance(parts, Iterable) else [parts]
    if not all(isinstance(part, str) for part in parts):
        raise TypeError("address must be a str such as 'host:7400,host:7400', or an iterable of str")
    addresses: dict[str, None] = {}
    for part in parts:
        if part.strip():
            addresses[join_address(*parse_address(part.strip(), PORT_DEFAULT))] = None
            _warn_if_port(part.strip())
    if not addresses:
        raise ValueError("no address given; expected a list such as 'host:7400,host:7400,host:7400'")
    if len(addresses) > ADDRESSES_MAX:
        raise ValueError(f"too many addresses: {len(addresses)} (limit: {ADDRESSES_MAX})")
    return tuple(addresses)


def _warn_if_port(part: str) -> None:
    """Warn once about the 7401 in "host:7400,7401". A number is a valid host, so it is not an error."""
    if re.fullmatch(r"[0-9]{1,5}", part) and part not in _warned_ports and len(_warned_ports) < ADDRESSES_MAX:
        _warned_ports.add(part)
        text = f"the address {part} is read as a host with port {PORT_DEFAULT}. For a port, write HOST:{part}"
        logger.warning("address_without_host text=%r", text)


class Learned(NamedTuple):
    """Advertised addresses and the cluster id, passed on to unpickled clients and worker processes."""

    addresses: Addresses = ()
    cluster: str = ""


NOTHING_LEARNED: Final = Learned()


class KnownReplicas:
    """The client addresses of one cluster: the seed list, plus the addresses that replicas advertise.

    The advertised addresses let a long-running client find the cluster even after every seed replica has been
    replaced.

    Args:
        seeds: the initial addresses.
        discover: returns the current address of the local cluster, or None if there is none. Set only for a
            client that was given no address.
        is_foreign: returns whether another user of this machine listens on a port. Set only together with
            `discover`.

    Attributes:
        seeds: the addresses that the user gave, or that `discover` found. Responsive seeds are tried first.
        cluster: the cluster id; empty if the cluster has none, or no replica was reached yet. Replicas of
            other clusters reject the client.
        is_confirmed: whether a replica has confirmed `cluster`. Until then the id comes from a pickle, which
            may predate the cluster.
        members: the number of replicas; 0 if no replica has reported it.
    """

    def __init__(
        self,
        seeds: Iterable[str],
        discover: Callable[[], str | None] | None = None,
        is_foreign: Callable[[int], bool] = lambda port: False,
    ) -> None:
        self._discover = discover
        self.is_foreign = is_foreign
        self.seeds: Addresses = tuple(seeds)
        self._advertised: Addresses = ()
        self.cluster = ""
        self.is_confirmed = False
        self.members = 0
        self._newest_session = 0

    def __repr__(self) -> str:
        return f"<KnownReplicas seeds={','.join(self.seeds)} advertised={','.join(self._advertised)}>"

    @property
    def all(self) -> Addresses:
        """The seeds, then the advertised addresses, without duplicates."""
        return tuple(dict.fromkeys((*self.seeds, *self._advertised)))

    @property
    def dedicated(self) -> Addresses:
        """The advertised addresses if each replica has its own. Empty if they may share a load balancer."""
        return self._advertised if len(self._advertised) >= max(self.members, 2) else ()

    @property
    def has_followers(self) -> bool:
        """Whether the addresses may lead to more than one replica."""
        return self.members > 1 or len(self.all) > 1

    @property
    def learned(self) -> Learned:
        """The cluster id, and the advertised addresses that are not seeds."""
        return Learned(
            tuple(address for address in self._advertised if address not in self.seeds), self.cluster
        )

    def add(self, learned: Learned) -> None:
        """Merge in what another client has learned. The next list from a replica replaces these addresses."""
        self._advertised = tuple(dict.fromkeys((*learned.addresses, *self._advertised)))[:ADDRESSES_MAX]
        self.cluster = self.cluster or learned.cluster

    def rediscover(self) -> None:
        """Look up the local cluster again, after no replica responded. Does nothing if the user gave
        addresses.

        The lookup keeps returning the old cluster for as long as that cluster runs.
        """
        found = self._discover() if self._discover is not None else None
        if found is not None and parse_addresses(found) != self.seeds:
            self.seeds = parse_addresses(found)
            self._advertised = ()
            self.cluster = ""

    def confirm_cluster(self, cluster: str, session: int) -> bool:
        """Record the cluster whose leader attached `session`. Return False if it is a predecessor cluster.

        A restored cluster keeps its id but issues higher session ids, so a lower session id reveals the
        original, or a cluster whose disks were all rolled back. Without a cluster id, this may be an
        unrelated cluster, whose session ids cannot be compared.
        """
        if cluster and cluster == self.cluster and session < self._newest_session:
            return False
        self.cluster = cluster
        self.is_confirmed = True
        self._newest_session = session
        return True

    def update_members(self, members: Any) -> None:
        """Record the number of replicas that a replica reported. Anything but a count means unknown."""
        self.members = members if type(members) is int and members > 0 else 0

    def update_advertised(self, advertised: Any) -> None:
        """Replace the advertised addresses with a list from a replica. Ignore a malformed list."""
        if isinstance(advertised, list) and 0 < len(advertised) <= ADDRESSES_MAX:
            with contextlib.suppress(TypeError, ValueError):
                self._advertised = parse_addresses(advertised)
                self.members = self.members and max(self.members, len(self._advertised))


def address_from_environment() -> str | None:
    """Return the value of RAFTCOORD_ADDRESS, or None if it is unset or blank."""
    return os.environ.get(ADDRESS_ENVIRONMENT, "").strip() or None


def namespace_from_environment() -> str | None:
    """Return the value of RAFTCOORD_NAMESPACE, or None if it is unset or blank."""
    return os.environ.get(NAMESPACE_ENVIRONMENT, "").strip() or None


def may_record_failures() -> bool:
    """Whether RAFTCOORD_RECORD_FAILURES allows storing error texts. A misspelled value forbids it."""
    return os.environ.get(RECORD_FAILURES_ENVIRONMENT, "").strip().lower() in ("", "1", "true", "yes", "on")


def is_address_required() -> bool:
    """Whether RAFTCOORD_REQUIRE_ADDRESS forbids using a local cluster. A misspelled value also forbids it."""
    value = os.environ.get(REQUIRE_ADDRESS_ENVIRONMENT, "").strip().lower()
    return value not in ("", "0", "false", "no", "off")
