"""Whose connections go first when there are too many: those of the address that has most of them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any, Protocol, TypeVar


class _FromHost(Protocol):
    @property
    def host(self) -> str: ...


_F = TypeVar("_F", bound=_FromHost)


def from_busiest_host(connections: Iterable[_F]) -> list[_F]:
    """Return those of the address with most of them, in their order; there must be one."""
    connections = list(connections)
    busiest, _ = Counter(connection.host for connection in connections).most_common(1)[0]
    return [connection for connection in connections if connection.host == busiest]


def peer_host(transport: Any) -> str:
    """Return where the other side of a connection is; empty if that is unknown."""
    address = None if transport is None else transport.get_extra_info("peername")
    return str(address[0]) if isinstance(address, tuple) else ""
