"""Load shedding: which connections to drop when there are too many, and a cache for expensive pages."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, Protocol, TypeVar


class _FromHost(Protocol):
    @property
    def host(self) -> str: ...


_F = TypeVar("_F", bound=_FromHost)
_T = TypeVar("_T")


def from_busiest_host(connections: Iterable[_F]) -> list[_F]:
    """Return the connections of the host that has the most, in order. The input must not be empty."""
    connections = list(connections)
    busiest, _ = Counter(connection.host for connection in connections).most_common(1)[0]
    return [connection for connection in connections if connection.host == busiest]


def peer_host(transport: Any) -> str:
    """Return the remote IP address of a transport, or "" if it is unknown."""
    address = None if transport is None else transport.get_extra_info("peername")
    return str(address[0]) if isinstance(address, tuple) else ""


def cached(render: Callable[[], _T], for_s: float) -> Callable[[], _T]:
    """Wrap a function so that it runs at most once per `for_s`, however often clients ask for its result."""
    cache: list[tuple[float, _T]] = []

    def render_cached() -> _T:
        now = asyncio.get_running_loop().time()
        if not cache or now - cache[0][0] >= for_s:
            cache[:] = [(now, render())]
        return cache[0][1]

    return render_cached
