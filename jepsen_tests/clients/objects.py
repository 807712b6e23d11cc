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

    async def make(self, kind: str, *arguments: Any, needs: tuple[str, ...] = (), **options: Any) -> Any:
        """Return a new handle: `make("Lock", "door")`.

        Args:
            needs: methods that it must have; Dask's objects have fewer than those of raftcoord.
        """

    async def ask(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """Call a method of a handle and return its answer."""

    async def look(self, handle: Any, attribute: str) -> Any:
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

    async def make(self, kind: str, *arguments: Any, needs: tuple[str, ...] = (), **options: Any) -> Any:
        return getattr(raftcoord.aio, kind)(*arguments, client=self._client, **options)

    async def ask(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        return await method(*arguments, **options)

    async def look(self, handle: Any, attribute: str) -> Any:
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

    async def make(self, kind: str, *arguments: Any, needs: tuple[str, ...] = (), **options: Any) -> Any:
        return await self.ask(getattr(raftcoord, kind), *arguments, client=self._client, **options)

    async def ask(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        call = functools.partial(method, *arguments, **options)
        return await asyncio.get_running_loop().run_in_executor(self._thread, call)

    async def look(self, handle: Any, attribute: str) -> Any:
        return await self.ask(getattr, handle, attribute)

    async def transact(self, function: Callable[[Any], Coroutine[Any, Any, Any]]) -> Any:
        return await self.ask(self._client.transact, lambda made: _run_at_once(function(_Awaited(made))))


class _Awaited:
    """A synchronous transaction, whose answers can be awaited."""

    def __init__(self, transaction: Any) -> None:
        self._transaction = transaction
        self.set = transaction.set

    async def get(self, variable: Any, default: Any) -> Any:
        return self._transaction.get(variable, default)


def _run_at_once(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine that never has to wait."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise RuntimeError("a function of a transaction waited for something else")


class DaskObjects(SyncObjects):
    """`raftcoord.dask`, where its objects have what is needed; else those of `raftcoord`."""

    KINDS: Final = frozenset({"Lock", "Queue", "Semaphore", "Variable"})  # others answer less than is checked

    async def make(self, kind: str, *arguments: Any, needs: tuple[str, ...] = (), **options: Any) -> Any:
        import raftcoord.dask

        found = getattr(raftcoord.dask, kind) if kind in self.KINDS and not options else None
        if found is None or not all(hasattr(found, method) for method in needs):
            return await super().make(kind, *arguments, needs=needs, **options)
        return await self.ask(found, *arguments, address=self._client.address)

    async def look(self, handle: Any, attribute: str) -> Any:
        if not hasattr(type(handle), attribute):
            handle = handle._object  # Dask's locks have no fences; those behind them do
        return await super().look(handle, attribute)


class Connected(NamedTuple):
    """A session of this process: `objects` makes those of one thread of calls."""

    objects: Callable[[], Objects]
    close: Callable[[], Coroutine[Any, Any, None]]


async def connect(flavour: str, address: str, name: str, ttl_s: float, timeout_s: float) -> Connected:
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
        return Connected(lambda: AioObjects(client), client.close)
    make = DaskObjects if flavour == "dask" else SyncObjects
    if flavour == "dask":
        own = _client_of_dask(address, ttl_s, timeout_s)
    else:
        own = raftcoord.Client(address, name=name, session_ttl=ttl_s, timeout=timeout_s, set_as_default=False)
    await asyncio.to_thread(own.connect, CONNECT_WAIT_S)
    return Connected(lambda: make(own), functools.partial(asyncio.to_thread, own.close))


def _client_of_dask(address: str, ttl_s: float, timeout_s: float) -> raftcoord.Client:
    """Return the client that the objects of `raftcoord.dask` share in this process."""
    import dask

    from raftcoord.client.addresses import parse_addresses
    from raftcoord.dask.shared_clients import shared_clients

    dask.config.set({"raftcoord.session-ttl": ttl_s, "raftcoord.timeout": timeout_s})
    client = shared_clients.client(parse_addresses(address), outside=True)
    assert isinstance(client, raftcoord.Client)
    return client
