"""Where the replicas of a list of addresses are: names are looked up apart from the attempts to connect.

Invariants:
  1. A slow lookup is never given up and begun again: it outlasts the search that needed it.
  2. A search waits for all lookups together, and only for a moment if it knows some host already.
  3. Each host for which a name stands is a place of its own: one may be silent while another one serves.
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
FIRST_LOOKUP_WAIT_S: Final = 0.2  # while no host is known
HOSTS_MAX: Final = 200  # hints may name any host
ENDPOINTS_MAX: Final = 20  # for one name


@dataclass(frozen=True, slots=True)
class Endpoint:
    """Where a replica may listen.

    Attributes:
        name: "ip:port", so that one place has one name; the address if its host is not known.
        address: as the user or a replica wrote it.
        error: why the host is not known, if it is not.
    """

    name: str
    address: str = field(compare=False)
    host: str = field(compare=False)
    port: int = field(compare=False)
    error: Exception | None = field(default=None, compare=False)

    def __str__(self) -> str:
        return self.address if self.name == self.address else f"{self.address} ({self.host})"


class Resolver:
    """The lookups of one client; belongs to one event loop."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._lookups: dict[str, asyncio.Future[list[str]]] = {}  # under way
        self._cache: dict[str, list[str]] = {}

    def __repr__(self) -> str:
        return f"<Resolver found={self._cache} under_way={sorted(self._lookups)}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no lookup is under way."""
        return not self._lookups

    async def resolve(self, addresses: Iterable[str]) -> list[Endpoint]:
        """Return every place at which the replicas with these addresses may listen, once, in this order."""
        parsed = {address: parse_address(address) for address in addresses}
        lookups = {host: self._look_up(host) for host, _ in parsed.values()}
        slow = [lookup for lookup in lookups.values() if not lookup.done()]
        if slow:
            await asyncio.wait(slow, timeout=LOOKUP_WAIT_S)
        if not any(lookup.done() or host in self._cache for host, lookup in lookups.items()):
            await asyncio.wait(slow, timeout=FIRST_LOOKUP_WAIT_S, return_when=asyncio.FIRST_COMPLETED)
        endpoints: dict[Endpoint, None] = {}  # two names may stand for one host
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
        """Cancel the lookups under way, and return them."""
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
        """Return what is known of a host. Raises OSError or UnicodeError if that is nothing."""
        if lookup.done() and (host not in self._cache or lookup.exception() is None):
            return lookup.result()[:ENDPOINTS_MAX]
        if host in self._cache:
            return self._cache[host][:ENDPOINTS_MAX]
        raise OSError(f"the lookup of the name {host!r} is slow; it goes on")

    def _on_lookup_done(self, host: str, lookup: asyncio.Future[list[str]]) -> None:
        del self._lookups[host]
        if not lookup.cancelled() and lookup.exception() is None:
            if len(self._cache) >= HOSTS_MAX:
                self._cache.clear()
            self._cache[host] = lookup.result()
