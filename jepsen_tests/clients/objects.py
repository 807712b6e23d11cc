"""The three ways to use raftcoord, behind one: synchronous, asyncio, and with Dask's signatures."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, NamedTuple, Protocol

import raftcoord

FLAVOURS: Final = ("sync", "aio", "dask")
CONNECT_WAIT_S: Final = 60.0


class Objects(Protocol):
    """What one thread of calls works with."""

    @property
    def session(self) -> int | None:
        """The number of the present session."""

    async def make_handle(
        self, kind: str, *arguments: Any, needs: tuple[str, ...] = (), **options: Any
    ) -> Any:
        """Return a new handle: `make("Lock", "door")`.

        Args:
            needs: methods that it must have; Dask's objects have fewer than those of raftcoord.
        """

    async def invoke(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """Call a method of a handle and return its answer."""

    async def get_attribute(self, handle: Any, attribute: str) -> Any:
        """Return an attribute of a handle, as it is for this caller."""

    async def transact(self, function: Callable[[Any], Coroutine[Any, Any, Any]]) -> Any:
        """Make a transaction; the function awaits what it gets from it, and nothing else."""


class AioObjects:
    """`raftcoord.aio`; all threads of the process share the client."""

    def __init__(self, client: Any) -> None:
        self._client = client

    @property
    def session(self) -> int | None:
        session: int | None = self._client.session_id
        return session

    async def make_handle(
        self, kind: str, *arguments: Any, needs: tuple[str, ...] = (), **options: Any
    ) -> Any:
        return getattr(raftcoord.aio, kind)(*arguments, client=self._client, **options)

    async def invoke(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        return await method(*arguments, **options)

    async def get_attribute(self, handle: Any, attribute: str) -> Any:
        return getattr(handle, attribute)

    async def transact(self, function: Callable[[Any], Coroutine[Any, Any, Any]]) -> Any:
        return await self._client.transact(function)


class SyncObjects:
    """`raftcoord` itself, on a thread of the operating system that is this caller's own."""

    def __init__(self, client: raftcoord.Client) -> None:
        self._client = client
        self._thread = ThreadPoolExecutor(1)

    @property
    def session(self) -> int | None:
        return self._client.session_id

    async def make_handle(
        self, kind: str, *arguments: Any, needs: tuple[str, ...] = (), **options: Any
    ) -> Any:
        return await self.invoke(getattr(raftcoord, kind), *arguments, client=self._client, **options)

    async def invoke(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        call = functools.partial(method, *arguments, **options)
        return await asyncio.get_running_loop().run_in_executor(self._thread, call)

    async def get_attribute(self, handle: Any, attribute: str) -> Any:
        return await self.invoke(getattr, handle, attribute)

    async def transact(self, function: Callable[[Any], Coroutine[Any, Any, Any]]) -> Any:
        return await self.invoke(
            self._client.transact,
            lambda transaction: _run_synchronously(function(_AwaitableTransaction(transaction))),
        )


class _AwaitableTransaction:
    """A synchronous transaction, whose answers can be awaited."""

    def __init__(self, transaction: Any) -> None:
        self._transaction = transaction
        self.set = transaction.set

    async def get(self, variable: Any, default: Any) -> Any:
        return self._transaction.get(variable, default)


def _run_synchronously(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine that never has to wait."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise RuntimeError("a function of a transaction waited for something else")


class DaskObjects(SyncObjects):
    """`raftcoord.dask`, where its objects have what is needed; else those of `raftcoord`."""

    KINDS: Final = frozenset({"Lock", "Queue", "Semaphore", "Variable"})  # others answer less than is checked

    async def make_handle(
        self, kind: str, *arguments: Any, needs: tuple[str, ...] = (), **options: Any
    ) -> Any:
        import raftcoord.dask

        found = getattr(raftcoord.dask, kind) if kind in self.KINDS and not options else None
        if found is None or not all(hasattr(found, method) for method in needs):
            return await super().make_handle(kind, *arguments, needs=needs, **options)
        return await self.invoke(found, *arguments, address=self._client.address)

    async def get_attribute(self, handle: Any, attribute: str) -> Any:
        if not hasattr(type(handle), attribute):
            handle = handle._object  # Dask's locks have no fences; those behind them do
        return await super().get_attribute(handle, attribute)


class ClientSession(NamedTuple):
    """A session of this process: `objects` makes those of one thread of calls."""

    objects: Callable[[], Objects]
    close: Callable[[], Coroutine[Any, Any, None]]


async def connect(flavour: str, address: str, name: str, ttl_s: float, timeout_s: float) -> ClientSession:
    """Open a session.

    Args:
        ttl_s: its time to live.
        timeout_s: of calls that do not wait.

    Raises:
        RaftcoordError: no replica took the session in time.
    """
    if flavour == "aio":
        client = raftcoord.aio.Client(
            address, name=name, session_ttl=ttl_s, timeout=timeout_s, set_as_default=False
        )
        await client.connect(CONNECT_WAIT_S)
        return ClientSession(lambda: AioObjects(client), client.close)
    make = DaskObjects if flavour == "dask" else SyncObjects
    if flavour == "dask":
        sync_client = _shared_dask_client(address, ttl_s, timeout_s)
    else:
        sync_client = raftcoord.Client(
            address, name=name, session_ttl=ttl_s, timeout=timeout_s, set_as_default=False
        )
    await asyncio.to_thread(sync_client.connect, CONNECT_WAIT_S)
    return ClientSession(lambda: make(sync_client), functools.partial(asyncio.to_thread, sync_client.close))


def _shared_dask_client(address: str, ttl_s: float, timeout_s: float) -> raftcoord.Client:
    """Return the client that the objects of `raftcoord.dask` share in this process."""
    import dask

    from raftcoord.client.addresses import parse_addresses
    from raftcoord.dask.shared_clients import shared_clients

    dask.config.set({"raftcoord.session-ttl": ttl_s, "raftcoord.timeout": timeout_s})
    client = shared_clients.client(parse_addresses(address), outside=True)
    assert isinstance(client, raftcoord.Client)
    return client
