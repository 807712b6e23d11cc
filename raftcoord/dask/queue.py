"""Dask's Queue."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, ClassVar, TypeAlias

from distributed import Client as DaskClient
from distributed import Future

from raftcoord import aio
from raftcoord.client.client import Client
from raftcoord.client.logs import get_logger
from raftcoord.client.session.grant_handoff import GrantCheck, accepted_by
from raftcoord.client.timeouts import Timeout
from raftcoord.dask import bridge, futures
from raftcoord.dask.handle import DaskHandle
from raftcoord.dask.names import Record, decode, encode, min_timeout, record_in, seconds
from raftcoord.objects.queue.handle import item_count, may_have_more
from raftcoord.objects.queue.operations import ALL, Get
from raftcoord.objects.queue.options_handle import ItemOptions, check_maxsize, put_operation
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name
from raftcoord.sync.client import Client as StoreClient

logger = get_logger(__name__)

_Take: TypeAlias = Callable[[], Coroutine[Any, Any, list[bytes]]]
_Check: TypeAlias = Callable[[list[bytes]], None]


class StoredQueue(aio.Queue):
    """A queue of blobs. As in Dask, the first `maxsize` counts, and another one is no error."""

    _removing: asyncio.Task[Any] | None = None  # which may not have been awaited, as in Dask

    def __init__(self, name: Name, maxsize: int | None, client: Client) -> None:
        super().__init__(name, maxsize or None, client)
        self._declared_options.stop_enforcing()

    async def put_blob(self, blob: bytes, timeout_s: float | None, labels: ItemOptions) -> bool | None:
        """Append an item; return whether it was put if it has a key, and None otherwise, as in Dask."""
        with self._declared_options as options:
            count = await self._call(put_operation(self._key, [blob], options, **labels), timeout_s)
        return None if labels["key"] is None else count > 0

    async def take(self, count: int, timeout_s: float | None) -> list[bytes]:
        """Remove and return `count` items, all or none; for `ALL`, the present ones, up to a bound."""
        with self._declared_options as options:
            return await self._call(Get(self._key, count, options, wait=count != ALL), timeout_s)

    async def remove(self) -> list[Record]:
        """Remove the queue; return the Futures in it."""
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
    """A queue of plain data and Futures among all processes.

    Args:
        name: None makes a random one.
        client: a Dask client; None takes that of the task or process, where a Future needs one.
        maxsize: how many items fit; 0 takes what the queue has. The first operation that gives one sets it.
        address: of the replicas; None takes it from the plugin or from Dask's configuration.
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

    def _make(self, client: StoreClient) -> StoredQueue:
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
        """Append an item; wait while the queue is full. Return None, or with a key whether it was put.

        Args:
            value: a Future, or plain data as a `Variable` takes it.
            timeout: seconds, "200ms" or a timedelta; None waits for ever, 0 does not wait.
            priority: 0 to 9; items with a higher one are taken first. It needs `raftcoord upgrade`.
            key: puts the item only if no item with this key waits; so a task that runs again puts none twice.
            once_for: the key also counts for so long after its item was taken, such as "24h". It needs
                `raftcoord upgrade`.

        Raises:
            TypeError, ValueError: such a value cannot be stored.
            TimeoutError: the queue stayed full, or the Dask scheduler does not know the Future.
            QueueClosed: the queue was closed while the call waited.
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
        """Remove the first item and return it; wait until there is one.

        Args:
            timeout: seconds, "200ms" or a timedelta; None waits for ever, 0 does not wait.
            batch: a number n: wait until there are n items, and return a list of them. True: return a list of
                the present items. More than 10 000 items or about 3 MiB come in several parts. If a later
                part fails, the call returns those that it has; if it is cancelled, they are lost.

        Raises:
            TimeoutError: there were too few items; none is removed.
            QueueClosed: the queue was closed while the call waited.
            RuntimeError: the item is a Future, and there is no Dask client in this process; it stays.
            UnsupportedVersion, BadRequest: this release cannot read an item; all stay.
        """
        count = item_count(batch)
        queue = self._object
        timeout_s = min_timeout(seconds(timeout), seconds(callback_timeout))
        take = bridge.with_deadline(timeout_s, repr(self), lambda left_s: queue.take(count, left_s))
        check = _check_readable if self._can_receive() else self._refuse_futures
        if self._asynchronous if asynchronous is None else asynchronous:
            return self._get_async(take, check, batch)
        checked = _with_check(take, check)

        def received(blobs: list[bytes]) -> tuple[Any, bool]:  # an interrupt after this would lose the items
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
        """Return the items of one `get`; all that are present may need several calls."""
        part = await take()
        blobs = list(part)
        while batch is True and may_have_more(part):
            try:
                part = await take()
            except Exception as error:
                logger.warning("drain_incomplete queue=%r items=%d error=%r", self.name, len(blobs), error)
                break  # they have left the queue, and an exception would lose them
            blobs += part
        return blobs

    def _can_receive(self) -> bool:
        return bool(bridge.is_open(self._dask_client) or bridge.current_worker() or bridge.known_client())

    def _refuse_futures(self, blobs: list[bytes]) -> None:
        if any(isinstance(decode(blob), Record) for blob in blobs):
            raise RuntimeError(f"{self!r} has a Future next: make a dask.distributed.Client here to get it")

    def qsize(self, *, asynchronous: bool | None = None, callback_timeout: Timeout = None) -> Any:
        """Return how many items wait in the queue."""
        return self._run(self._object.size(seconds(callback_timeout)), asynchronous)

    def close(self) -> Any:
        """Remove the queue with its items, for all clients. On an event loop it need not be awaited.

        Calls that wait on it raise `QueueClosed`. A later operation on the same name makes a new queue.

        Raises:
            TimeoutError: no replica answered within `raftcoord.timeout`.
        """
        remove = self._object.remove()
        return futures.remove_and_unpin(self._dask_client, remove, asynchronous=self._asynchronous)


def _check_readable(blobs: list[bytes]) -> None:
    for blob in blobs:
        decode(blob)


def _with_check(take: _Take, check: _Check) -> _Take:
    """Wrap `take` so that items for which `check` raises stay in the queue."""

    async def accept(payload: Any, is_valid: GrantCheck) -> None:
        check(payload)

    async def checked() -> list[bytes]:
        with accepted_by(accept):
            return await take()

    return checked


async def _restore_futures(client: DaskClient, values: list[Any]) -> list[Any]:
    """Return values with Futures in place of records, and release the records."""
    return [await _restore_future(client, value) if isinstance(value, Record) else value for value in values]


async def _restore_future(client: DaskClient, record: Record) -> Future:
    future = await futures.receive(client, record) or futures.lost_future(client, record)
    futures.unpin(client, record)
    return future
