"""Dask's Variable."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, ClassVar, Final, NamedTuple
from weakref import WeakKeyDictionary

from distributed import Client, Future

from raftcoord import aio
from raftcoord.client.client import Client as AioClient
from raftcoord.client.deadline import Deadline
from raftcoord.client.timeouts import Timeout
from raftcoord.dask import bridge, futures
from raftcoord.dask.handle import DaskHandle
from raftcoord.dask.names import Record, decode, encode, min_timeout, seconds
from raftcoord.objects.variable.operations import CompareAndSet, Delete, Get
from raftcoord.protocol.errors import CallTimeout, Code
from raftcoord.protocol.public import public
from raftcoord.sync.client import Client as StoreClient


class _CachedState(NamedTuple):
    """The last known content of a variable: its revision (0: unset), and the Future if it was one."""

    revision: int
    record: Record | None


_UNSET: Final = _CachedState(0, None)

# The last known content, shared by all handles of this process, because tasks make new ones each time. If it
# is out of date, that costs a call. On the loop thread only.
_cache_by_client: Final[WeakKeyDictionary[AioClient, dict[bytes, _CachedState]]] = WeakKeyDictionary()
CACHED_MAX: Final = 10_000  # variables of a client


class StoredVariable(aio.Variable):
    """A variable that returns the Future that it replaces, so that the Dask scheduler can release it."""

    _removing: asyncio.Task[Any] | None = None  # which may not have been awaited, as in Dask

    async def swap(self, blob: bytes, record: Record | None, timeout: Timeout) -> Record | None:
        """Set the value; return the Future that it replaced, if any.

        It first assumes the last known content. That is mostly right, and then one call is enough.

        Args:
            record: the Future in the blob, if it is one.
        """
        deadline = Deadline(timeout, asyncio.get_running_loop().time, self._what)
        await self._wait_for_removal(deadline)
        cached = self._cache.get(self._key)
        if cached is None:
            cached = await self._read_state(deadline.left_s() or None)  # cheaper than a refused write
        while True:
            operation = CompareAndSet(self._key, cached.revision or None, blob)
            code, payload = await self._client.request(operation, deadline.left_s() or None)
            if code == Code.CONFLICT:
                cached = _UNSET if payload is None else _parse_state(payload)
                continue
            if code:
                self._raise_for_code(code, payload)
            self._update_cache(_CachedState(payload, record))
            return cached.record

    async def read(self, timeout: Timeout) -> Any:
        """Return the value, or a `Record`; wait until there is one."""
        deadline = Deadline(timeout, asyncio.get_running_loop().time, self._what)
        await self._wait_for_removal(deadline)
        blob, revision = await self._call(Get(self._key), deadline.left_s())
        value = decode(blob)
        self._update_cache(_CachedState(revision, value if isinstance(value, Record) else None))
        return value

    async def remove(self) -> list[Record]:
        """Make the variable unset; return the Future in it, if any."""
        self._removing = asyncio.current_task()
        cached = await self._read_state(None)
        # Another process may set a Future meanwhile: the one that is removed must be released.
        while cached.revision:
            newer = await self._change(Delete(self._key, cached.revision), None)
            if newer is None:
                break
            cached = _parse_state(newer) if newer[1] else _UNSET
        self._update_cache(_UNSET)
        return [] if cached.record is None else [cached.record]

    async def _wait_for_removal(self, deadline: Deadline) -> None:
        if self._removing is not None and not self._removing.done():
            await asyncio.wait([self._removing], timeout=deadline.left_s() or None)

    async def _read_state(self, timeout_s: float | None) -> _CachedState:
        code, payload = await self._client.request(Get(self._key, wait=False), timeout_s)
        if code == Code.UNSET:
            return _UNSET
        if code:
            self._raise_for_code(code, payload)
        return _parse_state(payload)

    @property
    def _cache(self) -> dict[bytes, _CachedState]:
        cache = _cache_by_client.get(self._client)
        if cache is None:
            cache = _cache_by_client[self._client] = {}
        return cache

    def _update_cache(self, cached: _CachedState) -> None:
        cache = self._cache
        cache.pop(self._key, None)  # so that the oldest entry comes first
        cache[self._key] = cached
        if len(cache) > CACHED_MAX:
            del cache[next(iter(cache))]


def _parse_state(payload: Any) -> _CachedState:
    blob, revision = payload
    value = decode(blob)
    return _CachedState(revision, value if isinstance(value, Record) else None)


@public("raftcoord.dask")
class Variable(DaskHandle[StoredVariable]):
    """A global value: plain data, or a Future whose result stays on the Dask cluster while it is set.

    Args:
        name: None makes a random one.
        client: a Dask client; None takes that of the task or process, where a Future needs one.
        address: of the replicas; None takes it from the plugin or from Dask's configuration.
    """

    KIND: ClassVar[str] = "variable"

    def _make(self, client: StoreClient) -> StoredVariable:
        return StoredVariable(self._store_name, client.aio)

    def set(
        self,
        value: Any,
        timeout: Timeout = "30 s",
        *,
        asynchronous: bool | None = None,
        callback_timeout: Timeout = None,
    ) -> Any:
        """Set the value.

        Args:
            value: a Future, or plain data as `raftcoord.Variable` takes it, up to 1 MiB packed.
            timeout: seconds, "200ms" or a timedelta.

        Raises:
            TypeError, ValueError: such a value cannot be stored.
            TimeoutError: no replica answered in time, or the Dask scheduler does not know the Future.
        """
        timeout_s = min_timeout(seconds(timeout), seconds(callback_timeout))
        is_async = self._asynchronous if asynchronous is None else asynchronous
        if isinstance(value, Future):
            client = value.client or bridge.dask_client(self._dask_client)
            if is_async:
                return self._set_future(client, value, timeout_s)
            return client.sync(self._set_future, client, value, timeout_s)
        blob = encode(value)
        if is_async:
            return self._set_plain(blob, timeout_s)
        futures.unpin(self._dask_client, bridge.call(self._object.swap(blob, None, timeout_s)))
        return None

    async def _set_plain(self, blob: bytes, timeout_s: float | None) -> None:
        futures.unpin(self._dask_client, await bridge.call_async(self._object.swap(blob, None, timeout_s)))

    async def _set_future(self, client: Client, future: Future, timeout_s: float | None) -> None:
        variable = self._object
        async with futures.pin_result(client, future, timeout_s) as (record, left_s):
            replaced = await bridge.call_async(variable.swap(encode(record), record, left_s))
        futures.unpin(client, replaced)

    def get(
        self, timeout: Timeout = None, *, asynchronous: bool | None = None, callback_timeout: Timeout = None
    ) -> Any:
        """Return the value; wait until there is one.

        Args:
            timeout: seconds, "200ms" or a timedelta; None waits for ever, 0 does not wait.

        Raises:
            TimeoutError: the variable stayed unset.
            RuntimeError: it is a Future, and there is no Dask client in this process.
        """
        read = self._object.read(min_timeout(seconds(timeout), seconds(callback_timeout)))
        if self._asynchronous if asynchronous is None else asynchronous:
            return self._get_async(read)
        value = bridge.call(read)
        if not isinstance(value, Record):
            return value
        client = futures.client_for_future(self._dask_client, repr(self))
        return client.sync(self._restore_future, client, value)

    async def _get_async(self, read: Coroutine[Any, Any, Any]) -> Any:
        value = await bridge.call_async(read)
        if not isinstance(value, Record):
            return value
        return await self._restore_future(futures.client_for_future(self._dask_client, repr(self)), value)

    async def _restore_future(self, client: Client, record: Record) -> Any:
        """Return the Future of a record; if it was released because it was replaced, the newer value."""
        while True:
            future = await futures.receive(client, record)
            if future is not None:
                return future
            try:
                newer = await bridge.call_async(self._object.read(0))
            except CallTimeout:
                newer = record  # it was deleted meanwhile
            if isinstance(newer, Record) and newer == record:
                return futures.lost_future(client, record)
            if not isinstance(newer, Record):
                return newer
            record = newer

    def delete(self) -> Any:
        """Make the variable unset, for all clients. On an event loop it need not be awaited.

        Raises:
            TimeoutError: no replica answered within `raftcoord.timeout`.
        """
        remove = self._object.remove()
        return futures.remove_and_unpin(self._dask_client, remove, asynchronous=self._asynchronous)
