"""Adapters that give raftcoord's synchronous, asyncio and Dask-compatible APIs one interface."""

import asyncio
import contextvars
import functools
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, NamedTuple, Protocol

import raftcoord

FLAVOURS: Final = ("sync", "aio", "dask")
NAMESPACED_FLAVOURS: Final = ("sync", "aio")  # the client that Dask objects share has no namespace
CONNECT_WAIT_S: Final = 60.0


class Objects(Protocol):
    """The interface through which a worker creates and calls handles."""

    @property
    def session(self) -> int | None:
        """The current session id, or None without a session."""

    async def make_handle(
        self, kind: str, *arguments: Any, needs: tuple[str, ...] = (), **options: Any
    ) -> Any:
        """Return a new handle, as in `make_handle("Lock", "door")`.

        Args:
            needs: methods that the handle must have. The Dask-compatible classes lack some.
        """

    async def invoke(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """Call a handle's method and return the result."""

    async def get_attribute(self, handle: Any, attribute: str) -> Any:
        """Read a handle's attribute from this worker's thread or task."""

    async def transact(self, function: Callable[[Any], Coroutine[Any, Any, Any]]) -> Any:
        """Run `function` as a transaction. It may await only the transaction's own methods."""

    def pipeline(self, timeout_s: float) -> Any:
        """Return a new pipeline. Call its methods with `invoke`."""


class AioObjects:
    """Adapter for `raftcoord.aio`. All workers in the process share the client."""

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

    def pipeline(self, timeout_s: float) -> Any:
        return self._client.pipeline(timeout_s)


class SyncObjects:
    """Adapter for the synchronous API. Each worker makes its calls on a dedicated thread."""

    def __init__(self, client: raftcoord.Client) -> None:
        self._client = client
        self._thread = ThreadPoolExecutor(1)
        # All calls share one context, as in a plain thread. Otherwise each would start without fences.
        self._context = contextvars.Context()

    @property
    def session(self) -> int | None:
        return self._client.session_id

    async def make_handle(
        self, kind: str, *arguments: Any, needs: tuple[str, ...] = (), **options: Any
    ) -> Any:
        return await self.invoke(getattr(raftcoord, kind), *arguments, client=self._client, **options)

    async def invoke(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        call = functools.partial(method, *arguments, **options)
        return await asyncio.get_running_loop().run_in_executor(self._thread, self._context.run, call)

    async def get_attribute(self, handle: Any, attribute: str) -> Any:
        return await self.invoke(getattr, handle, attribute)

    async def transact(self, function: Callable[[Any], Coroutine[Any, Any, Any]]) -> Any:
        return await self.invoke(
            self._client.transact,
            lambda transaction: _run_synchronously(function(_AwaitableTransaction(transaction))),
        )

    def pipeline(self, timeout_s: float) -> Any:
        return self._client.pipeline(timeout_s)


class _AwaitableTransaction:
    """Wraps a synchronous transaction so that `get` can be awaited."""

    def __init__(self, transaction: Any) -> None:
        self._transaction = transaction
        self.set = transaction.set

    async def get(self, variable: Any, default: Any) -> Any:
        return self._transaction.get(variable, default)


def _run_synchronously(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine that never suspends, and return its result."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise RuntimeError("a transaction function may await only the transaction's own methods")


class DaskObjects(SyncObjects):
    """Adapter for `raftcoord.dask`. Falls back to the synchronous API for features that Dask lacks."""

    # The other kinds return too little information for the checkers.
    KINDS: Final = frozenset({"Lock", "Queue", "Semaphore", "Variable"})

    def __init__(self, client: raftcoord.Client, address: str) -> None:
        super().__init__(client)
        # `client.address` grows with each new member, and other addresses would select another shared client.
        self._address = address

    async def make_handle(
        self, kind: str, *arguments: Any, needs: tuple[str, ...] = (), **options: Any
    ) -> Any:
        import raftcoord.dask

        found = getattr(raftcoord.dask, kind) if kind in self.KINDS and not options else None
        if found is None or not all(hasattr(found, method) for method in needs):
            return await super().make_handle(kind, *arguments, needs=needs, **options)
        return await self.invoke(found, *arguments, address=self._address)


class ClientSession(NamedTuple):
    """A client process's open session. `objects` creates the adapter for one worker."""

    objects: Callable[[], Objects]
    close: Callable[[], Coroutine[Any, Any, None]]


async def connect(flavour: str, address: str, name: str, ttl_s: float, timeout_s: float) -> ClientSession:
    """Open a session through the API that `flavour` names.

    Args:
        ttl_s: the session TTL.
        timeout_s: the timeout for non-blocking calls.

    Raises:
        RaftcoordError: no replica accepted the session within `CONNECT_WAIT_S`.
    """
    if flavour == "aio":
        client = raftcoord.aio.Client(
            address, name=name, session_ttl=ttl_s, timeout=timeout_s, set_as_default=False
        )
        await client.connect(CONNECT_WAIT_S)
        return ClientSession(lambda: AioObjects(client), client.close)
    make = functools.partial(DaskObjects, address=address) if flavour == "dask" else SyncObjects
    if flavour == "dask":
        sync_client = _shared_dask_client(address, ttl_s, timeout_s)
    else:
        sync_client = raftcoord.Client(
            address, name=name, session_ttl=ttl_s, timeout=timeout_s, set_as_default=False
        )
    await asyncio.to_thread(sync_client.connect, CONNECT_WAIT_S)
    return ClientSession(lambda: make(sync_client), functools.partial(asyncio.to_thread, sync_client.close))


def _shared_dask_client(address: str, ttl_s: float, timeout_s: float) -> raftcoord.Client:
    """Return the client that all `raftcoord.dask` objects in this process share."""
    import dask

    from raftcoord.client.addresses import parse_addresses
    from raftcoord.dask.shared_clients import shared_clients

    dask.config.set({"raftcoord.session-ttl": ttl_s, "raftcoord.timeout": timeout_s})
    client = shared_clients.client(parse_addresses(address), outside=True)
    assert isinstance(client, raftcoord.Client)
    return client
