"""DNS resolution of replica addresses, decoupled from connection attempts.

Invariants:
  1. A slow lookup is never cancelled and restarted. It outlives the discovery round that started it.
  2. A round waits for all lookups concurrently, and only briefly if any host is already resolved.
  3. Each IP address of a hostname is a separate endpoint, because one may be down while another works.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from raftcoord.protocol.addresses import join_address, parse_address
from raftcoord.runtime import Network

LOOKUP_WAIT_S: Final = 0.02
FIRST_LOOKUP_WAIT_S: Final = 0.2  # while no host is resolved
HOSTS_MAX: Final = 200  # the cache size; hints can name any host
ENDPOINTS_MAX: Final = 20  # per hostname


@dataclass(frozen=True, slots=True)
class Endpoint:
    """An IP address and port where a replica may listen.

    Attributes:
        name: the canonical "ip:port", or `address` if the host is unresolved.
        address: the address as the user or a replica gave it.
        error: why the host could not be resolved, or None.
    """

    name: str
    address: str = field(compare=False)
    host: str = field(compare=False)
    port: int = field(compare=False)
    error: Exception | None = field(default=None, compare=False)

    def __str__(self) -> str:
        return self.address if self.name == self.address else f"{self.address} ({self.host})"


class Resolver:
    """The DNS lookups and cache of one client. Bound to one event loop."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._lookups: dict[str, asyncio.Future[list[str]]] = {}  # in flight
        self._cache: dict[str, list[str]] = {}

    def __repr__(self) -> str:
        return f"<Resolver cache={self._cache} in_flight={sorted(self._lookups)}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no lookup is in flight."""
        return not self._lookups

    async def resolve(self, addresses: Iterable[str]) -> list[Endpoint]:
        """Resolve addresses to endpoints, in order and without duplicates."""
        parsed = {address: parse_address(address) for address in addresses}
        lookups = {host: self._look_up(host) for host, _ in parsed.values()}
        slow = [lookup for lookup in lookups.values() if not lookup.done()]
        if slow:
            await asyncio.wait(slow, timeout=LOOKUP_WAIT_S)
        if not any(lookup.done() or host in self._cache for host, lookup in lookups.items()):
            await asyncio.wait(slow, timeout=FIRST_LOOKUP_WAIT_S, return_when=asyncio.FIRST_COMPLETED)
        endpoints: dict[Endpoint, None] = {}  # two hostnames may resolve to the same IP address
        for address, (host, port) in parsed.items():
            try:
                ips = self._result(host, lookups[host])
            except (OSError, ValueError) as error:
                endpoints[Endpoint(address, address, host, port, error)] = None
                continue
            for ip in ips:
                endpoints.setdefault(Endpoint(join_address(ip, port), address, ip, port))
        return list(endpoints)

    def close(self) -> list[asyncio.Future[Any]]:
        """Cancel the lookups in flight, and return them."""
        lookups: list[asyncio.Future[Any]] = [*self._lookups.values()]
        for lookup in lookups:
            lookup.cancel()
        return lookups

    def _look_up(self, host: str) -> asyncio.Future[list[str]]:
        lookup = self._lookups.get(host)
        if lookup is None:
            lookup = self._network.look_up(host)
            if not lookup.done():
                self._lookups[host] = lookup
                lookup.add_done_callback(partial(self._on_lookup_done, host))
        return lookup

    def _result(self, host: str, lookup: asyncio.Future[list[str]]) -> list[str]:
        """Return a host's IP addresses from the lookup, or else from the cache. Raises OSError or
        UnicodeError.
        """
        if lookup.done() and (host not in self._cache or lookup.exception() is None):
            return lookup.result()[:ENDPOINTS_MAX]
        if host in self._cache:
            return self._cache[host][:ENDPOINTS_MAX]
        raise OSError(f"the DNS lookup of {host!r} is still in progress")

    def _on_lookup_done(self, host: str, lookup: asyncio.Future[list[str]]) -> None:
        del self._lookups[host]
        if not lookup.cancelled() and lookup.exception() is None:
            if len(self._cache) >= HOSTS_MAX:
                self._cache.clear()
            self._cache[host] = lookup.result()
