"""What the suite asks of another store, and the handles that its clients use."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Protocol

from jepsen_tests.clients.objects import ClientSession


class Store(Protocol):
    """Another store.

    Attributes:
        missing: functions of the register workload that it does not have.
    """

    missing: frozenset[str]

    def command(self, name: str, listen: str, peers: Mapping[str, str], directory: Path) -> list[str]:
        """Return the command that runs one replica.

        Args:
            listen: where clients connect; `peers` has the addresses of all replicas among themselves.
        """

    def observe(self, address: str, timeout_s: float) -> dict[str, Any]:
        """Return what a replica says of itself, with the keys of raftcoord's own status. Raises OSError."""

    def variable(self, addresses: list[str], key: str) -> Any:
        """Return an object with `get`, `set` and, unless missing, `compare_and_set`, all blocking.

        Args:
            addresses: of all replicas, in the order in which this client prefers them.
        """


class StoreObjects:
    """The `Objects` of another store, which only has variables."""

    session = None

    def __init__(self, store: Store, addresses: list[str]) -> None:
        self._store, self._addresses = store, addresses

    async def make_handle(
        self, kind: str, *arguments: Any, needs: tuple[str, ...] = (), **options: Any
    ) -> Any:
        if kind != "Variable":
            raise ValueError(f"only the register workload is for other stores, which have no {kind}")
        return self._store.variable(self._addresses, *arguments)

    async def invoke(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        return await asyncio.to_thread(method, *arguments, **options)

    async def get_attribute(self, handle: Any, attribute: str) -> Any:
        return getattr(handle, attribute)

    async def transact(self, function: Callable[[Any], Any]) -> Any:
        raise ValueError("only the register workload is for other stores, which have no transactions")


def connect_to_store(store: Store, address: str, number: int) -> ClientSession:
    """Return what client processes work with; each prefers another replica."""
    addresses = address.split(",")
    first = number % len(addresses)

    async def close() -> None:
        """There is no session to end."""

    return ClientSession(lambda: StoreObjects(store, addresses[first:] + addresses[:first]), close)
