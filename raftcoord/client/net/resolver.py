"""DNS resolution of replica addresses, decoupled from connection attempts.

Invariants:
  1. A slow lookup outlives the discovery round that started it (`runtime/lookups.py`).
  2. A round waits for all lookups concurrently, and only briefly if any host is already resolved.
  3. Each IP address of a hostname is a separate endpoint, because one may be down while another works.
  4. A cached address is used only until its lookup finishes. If the host has moved, as a restarted pod does,
     the round continues at the new address at once.
"""

import _socket
import asyncio
import contextlib
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from raftcoord.client.process import green
from raftcoord.protocol.addresses import join_address, parse_address
from raftcoord.runtime import LoopNetwork, Network
from raftcoord.runtime.lookups import ENDPOINTS_MAX, Lookups

LOOKUP_WAIT_S: Final = 0.02
FIRST_LOOKUP_WAIT_S: Final = 0.2  # while no host is resolved


@dataclass(frozen=True, slots=True)
class Endpoint:
    """An IP address and port where a replica may listen.

    Attributes:
        name: the canonical "ip:port", or `address` if the host is unresolved.
        address: the address as the user or a replica gave it.
        error: why the host could not be resolved, or None.
        lookup: the future of the host's IP addresses, if it had not finished when the endpoint was made.
    """

    name: str
    address: str = field(compare=False)
    host: str = field(compare=False)
    port: int = field(compare=False)
    error: Exception | None = field(default=None, compare=False)
    lookup: Any = field(default=None, compare=False, repr=False)

    def __str__(self) -> str:
        return self.address if self.name == self.address else f"{self.address} ({self.host})"

    @property
    def current(self) -> list[Endpoint]:
        """The endpoints of `address` according to `lookup`; empty unless that has succeeded."""
        lookup = self.lookup
        if lookup is None or not lookup.done() or lookup.cancelled() or lookup.exception() is not None:
            return []
        return _at(self.address, lookup.result()[:ENDPOINTS_MAX], self.port)

    @property
    def has_moved(self) -> bool:
        """Whether `lookup` has shown that `address` no longer leads to this endpoint."""
        current = self.current
        return bool(current) and self not in current


def endpoints_of(address: str, lookups: Lookups[Any], lookup: Any) -> list[Endpoint]:
    """Return what is known about `address` now. An unresolved host gives one endpoint with `error` set."""
    host, port = parse_address(address)
    pending = None if lookup.done() else lookup
    try:
        return _at(address, lookups.result(host, lookup), port, pending)
    except (OSError, ValueError) as error:
        return [Endpoint(address, address, host, port, error, pending)]


def _at(address: str, ips: Iterable[str], port: int, lookup: Any = None) -> list[Endpoint]:
    return [Endpoint(join_address(ip, port), address, ip, port, None, lookup) for ip in ips]


def take_current(queue: deque[Endpoint]) -> Iterator[Endpoint]:
    """Pop and yield each endpoint. If it moves before or during its turn, its new endpoints come next."""
    taken: set[Endpoint] = set()
    while queue:
        endpoint = queue.popleft()
        if not endpoint.has_moved:
            taken.add(endpoint)
            yield endpoint
        if endpoint.has_moved:
            queue.extendleft([each for each in endpoint.current if each not in taken and each not in queue])


def _look_up(network: Network, host: str) -> asyncio.Future[list[str]]:
    if green.is_active() and type(network) is LoopNetwork:
        return network.look_up(host, _getaddrinfo_natively)
    return network.look_up(host)


async def _getaddrinfo_natively(host: str) -> Any:
    """Run a lookup on a native thread. Under gevent, `threading` would start a greenlet that never runs."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[Any] = loop.create_future()

    def run() -> None:
        try:  # gevent patches `socket`, but not `_socket`
            report = partial(future.set_result, _socket.getaddrinfo(host, None, 0, _socket.SOCK_STREAM))
        except Exception as error:
            report = partial(future.set_exception, error)
        with contextlib.suppress(RuntimeError):  # the loop has closed
            loop.call_soon_threadsafe(lambda: future.cancelled() or report())

    green.native_thread(run, "raftcoord-lookup").start()
    return await future


class Resolver:
    """Resolves the addresses of one client. Bound to one event loop."""

    def __init__(self, network: Network) -> None:
        self._lookups = Lookups(partial(_look_up, network))

    def __repr__(self) -> str:
        return f"<Resolver {self._lookups!r}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no lookup is in flight."""
        return self._lookups.is_at_rest

    async def resolve(self, addresses: Iterable[str]) -> list[Endpoint]:
        """Resolve addresses to endpoints, in order and without duplicates."""
        hosts = {address: parse_address(address)[0] for address in addresses}
        lookups = {host: self._lookups.look_up(host) for host in hosts.values()}
        slow = [lookup for lookup in lookups.values() if not lookup.done()]
        if slow:
            await asyncio.wait(slow, timeout=LOOKUP_WAIT_S)
        if not any(lookup.done() or self._lookups.is_cached(host) for host, lookup in lookups.items()):
            await asyncio.wait(slow, timeout=FIRST_LOOKUP_WAIT_S, return_when=asyncio.FIRST_COMPLETED)
        endpoints: dict[Endpoint, None] = {}  # two hostnames may resolve to the same IP address
        for address, host in hosts.items():
            endpoints |= dict.fromkeys(endpoints_of(address, self._lookups, lookups[host]))
        return list(endpoints)

    def close(self) -> list[asyncio.Future[Any]]:
        """Cancel the lookups in flight, and return them."""
        return self._lookups.close()
