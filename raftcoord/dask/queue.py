"""The replacement for `distributed.Queue`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, ClassVar, TypeAlias

from distributed import Client as DaskClient
from distributed import Future

from raftcoord import aio
from raftcoord.client.client import AsyncClientBase
from raftcoord.client.logs import get_logger
from raftcoord.client.session.pending_grants import GrantCheck, accepted_by
from raftcoord.client.timeouts import Timeout
from raftcoord.dask import bridge, futures
from raftcoord.dask.handle import DaskHandle
from raftcoord.dask.names import Record, decode, encode, min_timeout, record_in, seconds
from raftcoord.objects.queue.handle import item_count, may_have_more
from raftcoord.objects.queue.operations import ALL, Get
from raftcoord.objects.queue.options_handle import ItemOptions, check_maxsize, put_operation
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name
from raftcoord.sync.client import SyncClientBase

logger = get_logger(__name__)

_Take: TypeAlias = Callable[[], Coroutine[Any, Any, list[bytes]]]
_Check: TypeAlias = Callable[[list[bytes]], None]


class StoredQueue(aio.Queue):
    """A queue of serialized items.

    As in Dask, the first `maxsize` wins and a different one is not an error.
    """

    _removing: asyncio.Task[Any] | None = None  # a `close` that the caller may not have awaited

    def __init__(self, name: Name, maxsize: int | None, client: AsyncClientBase) -> None:
        super().__init__(name, maxsize or None, client)
        self._declared_options.stop_enforcing()

    async def put_blob(self, blob: bytes, timeout_s: float | None, labels: ItemOptions) -> bool | None:
        """Enqueue an item.

        With a deduplication key, return whether it was added; otherwise None, as in Dask.
        """
        with self._declared_options as options:
            count = await self._call(put_operation(self._key, [blob], options, **labels), timeout_s)
        return None if labels["key"] is None else count > 0

    async def take(self, count: int, timeout_s: float | None) -> list[bytes]:
        """Dequeue exactly `count` items. With `ALL`, dequeue the available items, up to a batch limit."""
        with self._declared_options as options:
            return await self._call(Get(self._key, count, options, wait=count != ALL), timeout_s)

    async def remove(self) -> list[Record]:
        """Delete the queue and return the records of the Futures that it held."""
        self._removing = asyncio.current_task()
        records: list[Record] = []
        while True:
            blobs = await self.take(ALL, 0)
            records += [record for record in map(record_in, blobs) if record is not None]
            if not may_have_more(blobs):
                break
        await self.close()
        return records

    async def size(self, timeout_s: float | None) -> int:
        if self._removing is not None and not self._removing.done():
            await asyncio.wait([self._removing], timeout=timeout_s)
        return await self.qsize(timeout_s)


@public("raftcoord.dask")
class Queue(DaskHandle[StoredQueue]):
    """A distributed queue of plain values and Futures.

    Args:
        name: the queue name. None generates a random name.
        client: the Dask client, needed only for Futures. Defaults to the current task's or process's client.
        maxsize: the capacity, set by the first operation that specifies one. 0 keeps the queue's current
            capacity.
        address: the replica addresses. Defaults to those from the plugin or the Dask configuration.
    """

    KIND: ClassVar[str] = "queue"

    def __init__(
        self,
        name: Any = None,
        client: DaskClient | None = None,
        maxsize: int = 0,
        *,
        address: str | Iterable[str] | None = None,
    ) -> None:
        self.maxsize = check_maxsize(maxsize)
        super().__init__(name, client, address)

    def _options(self) -> dict[str, Any]:
        return {"name": self.name, "maxsize": self.maxsize}

    def _make(self, client: SyncClientBase) -> StoredQueue:
        return StoredQueue(self._store_name, self.maxsize, client.aio)

    def put(
        self,
        value: Any,
        timeout: Timeout = None,
        *,
        priority: int = 0,
        key: Any = None,
        once_for: Timeout = None,
        asynchronous: bool | None = None,
        callback_timeout: Timeout = None,
    ) -> Any:
        """Enqueue an item, waiting while the queue is full. With a `key`, return whether it was added.

        Args:
            value: a Future, or any plain value that a `Variable` accepts.
            timeout: seconds, a string such as "200ms", or a timedelta. None waits indefinitely, and 0 does
                not wait.
            priority: 0 to 9; higher priorities go first. Older clusters need `raftcoord upgrade`.
            key: a deduplication key. The put is skipped if an item with this key is waiting, so a retried
                task does not enqueue a duplicate.
            once_for: how long the key stays in effect after its item is dequeued, such as "24h". Older
                clusters need `raftcoord upgrade`.

        Raises:
            TypeError, ValueError: the value cannot be stored.
            TimeoutError: the queue stayed full, or the Dask scheduler does not know the Future.
            QueueClosed: the queue was closed during the wait.
        """
        timeout_s = min_timeout(seconds(timeout), seconds(callback_timeout))
        is_async = self._asynchronous if asynchronous is None else asynchronous
        labels: ItemOptions = {"priority": priority, "key": key, "once_for": seconds(once_for)}
        if isinstance(value, Future):
            client = value.client or bridge.dask_client(self._dask_client)
            if is_async:
                return self._put_future(client, value, timeout_s, labels)
            return client.sync(self._put_future, client, value, timeout_s, labels)
        return self._run(self._object.put_blob(encode(value), timeout_s, labels), is_async)

    async def _put_future(
        self, client: DaskClient, future: Future, timeout_s: float | None, labels: ItemOptions
    ) -> bool | None:
        queue = self._object
        async with futures.pin_result(client, future, timeout_s) as (record, left_s):
            is_put = await bridge.call_async(queue.put_blob(encode(record), left_s, labels))
            if is_put is False:
                futures.unpin(client, record)
        return is_put

    def get(
        self,
        timeout: Timeout = None,
        batch: bool | int = False,
        *,
        asynchronous: bool | None = None,
        callback_timeout: Timeout = None,
    ) -> Any:
        """Remove and return the next item, waiting until one is available.

        Args:
            timeout: seconds, a string such as "200ms", or a timedelta. None waits indefinitely, and 0 does
                not wait.
            batch: an integer n waits for n items and returns them as a list. True returns all available
                items, fetched in parts of up to 10,000 items or about 3 MiB. If a later part fails, the items
                fetched so far are returned; if the call is canceled, they are lost.

        Raises:
            TimeoutError: too few items were available; none was removed.
            QueueClosed: the queue was closed during the wait.
            RuntimeError: the item is a Future and this process has no Dask client; the item stays queued.
            UnsupportedVersion, BadRequest: this release cannot decode an item; all items stay queued.
        """
        count = item_count(batch)
        queue = self._object
        timeout_s = min_timeout(seconds(timeout), seconds(callback_timeout))
        take = bridge.with_deadline(timeout_s, repr(self), lambda left_s: queue.take(count, left_s))
        check = _check_readable if self._can_receive() else self._refuse_futures
        if self._asynchronous if asynchronous is None else asynchronous:
            return self._get_async(take, check, batch)
        checked = _with_check(take, check)

        def received(blobs: list[bytes]) -> tuple[Any, bool]:  # a later interrupt would lose the items
            values = [decode(blob) for blob in blobs]
            has_futures = any(isinstance(value, Record) for value in values)
            return values if has_futures or batch is not False else values[0], has_futures

        values, has_futures = bridge.call(
            self._take_parts(lambda: bridge.retry_on_session_loss(checked), batch), received
        )
        if not has_futures:
            return values
        client = bridge.dask_client(self._dask_client)
        values = client.sync(_restore_futures, client, values)
        return values[0] if batch is False else values

    async def _get_async(self, take: _Take, check: _Check, batch: bool | int) -> Any:
        blobs = await self._take_parts(lambda: bridge.call_granting(take, check), batch)
        values = [decode(blob) for blob in blobs]
        if any(isinstance(value, Record) for value in values):
            values = await _restore_futures(bridge.dask_client(self._dask_client), values)
        return values[0] if batch is False else values

    async def _take_parts(self, take: _Take, batch: bool | int) -> list[bytes]:
        """Fetch the items for one `get`. With `batch=True` this can take several requests."""
        part = await take()
        blobs = list(part)
        while batch is True and may_have_more(part):
            try:
                part = await take()
            except Exception as error:
                logger.warning("drain_incomplete queue=%r items=%d error=%r", self.name, len(blobs), error)
                break  # raising would lose the items that were already dequeued
            blobs += part
        return blobs

    def _can_receive(self) -> bool:
        return bool(bridge.is_open(self._dask_client) or bridge.current_worker() or bridge.known_client())

    def _refuse_futures(self, blobs: list[bytes]) -> None:
        if any(isinstance(decode(blob), Record) for blob in blobs):
            raise RuntimeError(
                f"the next item of {self!r} is a Future: create a dask.distributed.Client in this "
                "process to get it"
            )

    def qsize(self, *, asynchronous: bool | None = None, callback_timeout: Timeout = None) -> Any:
        """Return the number of items waiting in the queue."""
        return self._run(self._object.size(seconds(callback_timeout)), asynchronous)

    def close(self) -> Any:
        """Delete the queue and its items, for all clients. On an event loop, awaiting the result is optional.

        Waiters raise `QueueClosed`. A later operation on the same name creates a new queue.

        Raises:
            TimeoutError: no replica responded within `raftcoord.timeout`.
        """
        remove = self._object.remove()
        return futures.remove_and_unpin(self._dask_client, remove, asynchronous=self._asynchronous)


def _check_readable(blobs: list[bytes]) -> None:
    for blob in blobs:
        decode(blob)


def _with_check(take: _Take, check: _Check) -> _Take:
    """Wrap `take` so that the items stay queued if `check` raises."""

    async def accept(payload: Any, is_valid: GrantCheck) -> None:
        check(payload)

    async def checked() -> list[bytes]:
        with accepted_by(accept):
            return await take()

    return checked


async def _restore_futures(client: DaskClient, values: list[Any]) -> list[Any]:
    """Replace each record in `values` with a Future, and unpin the record."""
    return [await _restore_future(client, value) if isinstance(value, Record) else value for value in values]


async def _restore_future(client: DaskClient, record: Record) -> Future:
    future = await futures.receive(client, record) or futures.lost_future(client, record)
    futures.unpin(client, record)
    return future
