"""The interface for testing another store, and the client adapter built on it."""

import asyncio
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Protocol

from jepsen_tests.clients.objects import ClientSession


class Store(Protocol):
    """A system under test other than raftcoord.

    Attributes:
        missing: the functions of the register workload that the store does not support.
    """

    missing: frozenset[str]

    def command(self, name: str, listen: str, peers: Mapping[str, str], directory: Path) -> list[str]:
        """Return the command that runs one replica.

        Args:
            listen: the client address.
            peers: the peer address of every replica, by name.
        """

    def observe(self, address: str, timeout_s: float) -> dict[str, Any]:
        """Return a replica's status with the keys that raftcoord uses. Raises OSError if unreachable."""

    def variable(self, addresses: list[str], key: str) -> Any:
        """Return a handle with blocking `get`, `set` and, if supported, `compare_and_set` methods.

        Args:
            addresses: all client addresses, in this client's order of preference.
        """


class StoreObjects:
    """The `Objects` adapter for another store. It supports only variables."""

    session = None

    def __init__(self, store: Store, addresses: list[str]) -> None:
        self._store, self._addresses = store, addresses

    async def make_handle(
        self, kind: str, *arguments: Any, needs: tuple[str, ...] = (), **options: Any
    ) -> Any:
        if kind != "Variable":
            raise ValueError(f"other stores have no {kind}; use --workload register")
        return self._store.variable(self._addresses, *arguments)

    async def invoke(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        return await asyncio.to_thread(method, *arguments, **options)

    async def get_attribute(self, handle: Any, attribute: str) -> Any:
        return getattr(handle, attribute)

    async def transact(self, function: Callable[[Any], Any]) -> Any:
        raise ValueError("other stores have no transactions; use --workload register")

    def pipeline(self, timeout_s: float) -> Any:
        raise ValueError("other stores have no pipelines; use --workload register")


def connect_to_store(store: Store, address: str, number: int) -> ClientSession:
    """Return a session for client `number`. Consecutive clients prefer different replicas."""
    addresses = address.split(",")
    first = number % len(addresses)

    async def close() -> None:
        """Do nothing: other stores have no session to close."""

    return ClientSession(lambda: StoreObjects(store, addresses[first:] + addresses[:first]), close)
