"""Load shedding: when there are too many connections, the host with the most loses its own first."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any, Protocol, TypeVar


class _FromHost(Protocol):
    @property
    def host(self) -> str: ...


_F = TypeVar("_F", bound=_FromHost)


def from_busiest_host(connections: Iterable[_F]) -> list[_F]:
    """Return the connections of the host that has the most, in order. The input must not be empty."""
    connections = list(connections)
    busiest, _ = Counter(connection.host for connection in connections).most_common(1)[0]
    return [connection for connection in connections if connection.host == busiest]


def peer_host(transport: Any) -> str:
    """Return the remote IP address of a transport, or "" if it is unknown."""
    address = None if transport is None else transport.get_extra_info("peername")
    return str(address[0]) if isinstance(address, tuple) else ""
