# `make generate` writes this file from the `*handle.py` next to it. Edit those, and run it again.
"""The synchronous objects of this folder; `raftcoord.sync.handle` says what they have in common."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from types import TracebackType, UnionType
from typing import Any, Generic, Literal, overload

from raftcoord.client.handle import each_of
from raftcoord.client.ownership import on_behalf_of_this_thread
from raftcoord.client.timeouts import Timeout
from raftcoord.client.typed_values import T
from raftcoord.objects.queue import claim_handle, group_handle, handle
from raftcoord.objects.queue.listed_handle import QueueItem
from raftcoord.objects.queue.sync_base import SyncQueue, SyncQueueGroup
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name
from raftcoord.sync.blocks import ends_block
from raftcoord.sync.client import Client
from raftcoord.sync.handle import SyncHandle, SyncTypedHandle, given_or_current, on_callback_thread
from raftcoord.sync.lease_handle import SyncLeaseHandle


@public("raftcoord")
class QueueGroup(SyncQueueGroup, Generic[T]):
    """A set of queues that a worker claims from with a single blocking call.

    The item with the highest priority is delivered first. Ties go to the queue listed first. `Claim.name`
    identifies the queue that an item came from. The group exists only in the client.

    Calls raise `UnsupportedVersion` before cluster version 3; run `raftcoord upgrade`.

    Args:
        queues: 1 to 256 queues or queue names. The options and `type` of a `Queue` apply here too.
        client: the client to use, which the queues must share; None uses the current client.
    """

    _aio: group_handle.QueueGroup[T]

    def __init__(self, queues: Iterable[Queue[T] | Name], client: Client | None = None) -> None:
        client = given_or_current(client)
        aio = group_handle.QueueGroup(queues, client.aio)  # type: ignore[arg-type]  # it unwraps them
        SyncHandle.__init__(self, client, aio)

    @property
    def names(self) -> list[Name]:
        """The queue names, in the order given."""
        with on_behalf_of_this_thread():
            return self._aio.names

    def claim(self, timeout: Timeout = None, *, on_lost: Callable[[], object] | None = None) -> Claim[T]:
        """Like `Queue.claim`, across all the queues. Raises `QueueClosed` if any of them is closed."""
        with on_behalf_of_this_thread():
            made = Claim(self._client, self._aio.claim(timeout, on_lost=on_callback_thread(on_lost)))
        return made._awaited()

    def claim_many(
        self, count: int, timeout: Timeout = None, *, on_lost: Callable[[], object] | None = None
    ) -> list[Claim[T]]:
        """Like `Queue.claim_many`: wait for an item, then claim up to `count` across all the queues."""
        return self._claim_many(Claim, count, timeout, on_lost=on_callback_thread(on_lost))

    def claims(
        self,
        timeout: Timeout = None,
        *,
        on_lost: Callable[[], object] | None = None,
        ack_with_next: bool = False,
    ) -> Iterator[Claim[T]]:
        """Like `Queue.claims`, across all the queues. The loop ends when any of them is closed."""
        return self._claims(Claim, timeout, on_lost=on_callback_thread(on_lost), ack_with_next=ack_with_next)


@public("raftcoord")
class Claim(SyncLeaseHandle, Generic[T]):
    """A queue item reserved for this client until it is acknowledged or requeued; see `Queue.claim`.

    `name` is the name of the queue that the item came from.
    """

    _aio: claim_handle.Claim[T]

    @property
    def fence(self) -> int:
        """The claim's fencing token, which is larger than every token that the store issued earlier.

        Raises:
            NotHolder: the claim has no item yet, or has ended.
            LockLost: the claim was lost.
        """
        with on_behalf_of_this_thread():
            return self._aio.fence

    @property
    def value(self) -> T:
        """The item's value."""
        with on_behalf_of_this_thread():
            return self._aio.value

    @property
    def deliveries(self) -> int:
        """How many times the item has been delivered, including this delivery."""
        with on_behalf_of_this_thread():
            return self._aio.deliveries

    @property
    def headers(self) -> dict[str, str]:
        """The `headers` passed to `put`; an empty dict if there were none."""
        with on_behalf_of_this_thread():
            return self._aio.headers

    def ack(self, timeout: Timeout = None) -> None:
        """Acknowledge the item, which removes it permanently.

        Raises:
            NotHolder: the claim has already ended.
            LockLost: the client's session ended, and the item was requeued.
            QueueClosed: the queue was closed, which removed its items.
            OutcomeUnknown: the call timed out; the client keeps retrying it in the background.
        """
        self._client.run(self._aio.ack(timeout))

    def nack(self, delay: Timeout = None, timeout: Timeout = None) -> None:
        """Requeue the item at the head of the queue after a delay. Raises the same errors as `ack`.

        Requeued items keep their original order.

        Args:
            delay: None uses the queue's `retry_delay`, doubled with each delivery; 0 requeues immediately.
        """
        self._client.run(self._aio.nack(delay, timeout))

    def __enter__(self) -> Claim[T]:
        self._client.run(self._aio.__aenter__())
        return self

    @ends_block
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._client.run(self._aio.__aexit__(kind, error, trace))


@public("raftcoord")
class Queue(SyncQueue, Generic[T]):
    """A distributed FIFO work queue. Each item goes to one consumer, and blocked calls are served in order.

    `claim` gives at-least-once delivery, so handlers must be idempotent. `get` removes an item without an
    acknowledgement; the item is requeued at the head only if the client crashes before confirming that it
    arrived.

    Options are stored with the queue in the cluster, and None accepts the queue's current value. The first
    client to pass an option sets it, even if the queue already exists. A client that passes a different value
    gets `InconsistentOptions` from its first `put`, `get` or `claim`. Use `configure` to change an option for
    all clients.

    Args:
        name: a str, int, bytes or a tuple of these; None generates a random name.
        maxsize: capacity in items; 0, the default for a new queue, is unbounded. Items do not count while a
            `get(batch=n)` is waiting for the rest of their batch.
        client: the client to use; None uses the current client.
        retry_delay: the delay before a failed item is redelivered; 1 s for a new queue. It doubles with each
            failure, up to 5 minutes. With 0, a single worker processes items strictly in order.
        deliveries_max: how many times `claim` may deliver an item; 0, the default for a new queue, is
            unlimited.
        dead_letter: the name of the dead-letter queue, which receives items that were delivered
            `deliveries_max` times without an acknowledgement. Without one, such items are dropped. Requires
            `deliveries_max`, passed here or already set; otherwise the first call raises
            `InconsistentOptions`.
        unused_ttl: delete the queue and its items after it has been idle this long; 0, the default for a new
            queue, means never. A queue is idle while no client waits for an item, holds a claim, or calls
            `get`, `claim` or `configure`. `put` does not reset the timer, which starts when the queue is
            created.
        type: the type of the items, such as `str` or a dataclass; see `Variable`.
    """

    _aio: handle.Queue[T]

    def __init__(
        self,
        name: Name | None = None,
        maxsize: int | None = None,
        client: Client | None = None,
        *,
        retry_delay: Timeout = None,
        deliveries_max: int | None = None,
        dead_letter: Name | None = None,
        unused_ttl: Timeout = None,
        type: type[T] | UnionType | None = None,
    ) -> None:
        client = given_or_current(client)
        aio = handle.Queue(
            name,
            maxsize,
            client.aio,
            retry_delay=retry_delay,
            deliveries_max=deliveries_max,
            dead_letter=dead_letter,
            unused_ttl=unused_ttl,
            type=type,
        )
        SyncTypedHandle.__init__(self, client, aio)

    @property
    def maxsize(self) -> int | None:
        """The `maxsize` passed to this handle; None if it accepts the queue's current value."""
        with on_behalf_of_this_thread():
            return self._aio.maxsize

    def configure(
        self,
        maxsize: int | None = None,
        *,
        retry_delay: Timeout = None,
        deliveries_max: int | None = None,
        dead_letter: Name | None = None,
        unused_ttl: Timeout = None,
        timeout: Timeout = None,
    ) -> None:
        """Change the queue's options for all clients. None leaves an option unchanged.

        Clients that already use the queue keep working, even if they passed the old value. Waiting and
        claimed items are kept, and delayed items keep their due times.

        Args:
            timeout: time limit for the call; None uses the client's timeout.

        Raises:
            CallTimeout: the call timed out and had no effect.
            OutcomeUnknown: the call timed out after it was sent, and may still take effect.
        """
        self._client.run(
            self._aio.configure(
                maxsize,
                retry_delay=retry_delay,
                deliveries_max=deliveries_max,
                dead_letter=dead_letter,
                unused_ttl=unused_ttl,
                timeout=timeout,
            )
        )

    def put(
        self,
        value: T,
        timeout: Timeout = None,
        *,
        delay: Timeout = None,
        key: Name | None = None,
        priority: int = 0,
        once_for: Timeout = None,
        headers: Mapping[str, str] | None = None,
        ttl: Timeout = None,
    ) -> bool:
        """Append an item, waiting while the queue is full. Return True, or False if `key` is a duplicate.

        Args:
            timeout: how long to wait for capacity; None waits indefinitely, 0 does not wait.
            delay: the item joins the tail this long after the queue accepts it. It counts toward `maxsize`
                immediately.
            key: deduplication key: skip the put if an item with this key is waiting. An item taken by `get`
                or `claim` does not count until it is requeued. Requeued items are never dropped as
                duplicates.
            priority: 0 to 9. Higher priorities are delivered first; each priority is FIFO.
            once_for: deduplication window, such as "24h": `key` stays reserved while the item is processed,
                and for this long afterwards. It is released early if the item is dead-lettered or dropped.
            headers: string metadata for `Claim.headers`, such as an OpenTelemetry trace context.
            ttl: drop the item if it is still waiting this long after it became available. A claimed item does
                not expire, but is dropped if it would be requeued after its TTL.

        Raises:
            TypeError: the value's type cannot be serialized.
            ValueTooLarge: the value exceeds 1 MiB, or the headers exceed 16 KiB.
            LimitReached: the queue already has 1,000,000 `once_for` keys.
            UnsupportedVersion: the cluster version is too old for `priority`, `once_for`, `headers` or `ttl`;
                run `raftcoord upgrade`.
            CallTimeout: the queue stayed full; the item was not enqueued.
            OutcomeUnknown: the call timed out after it was sent; the item may have been enqueued.
            QueueClosed: the queue was closed while the call was waiting.
        """
        return self._client.run(
            self._aio.put(
                self._stored(value),
                timeout,
                delay=delay,
                key=key,
                priority=priority,
                once_for=once_for,
                headers=headers,
                ttl=ttl,
            )
        )

    def put_many(
        self,
        values: Iterable[T],
        timeout: Timeout = None,
        *,
        delay: Timeout = None,
        priority: int = 0,
        headers: Mapping[str, str] | None = None,
        ttl: Timeout = None,
    ) -> None:
        """Append several items atomically and contiguously. Otherwise the same as `put`.

        Raises:
            TypeError: `values` is a single str or bytes, or a value cannot be serialized.
            ValueTooLarge: the batch exceeds 10,000 items, 8 MiB or the queue's `maxsize`.
        """
        self._client.run(
            self._aio.put_many(
                list(map(self._stored, each_of(values))),
                timeout,
                delay=delay,
                priority=priority,
                headers=headers,
                ttl=ttl,
            )
        )

    @overload
    def get(self, timeout: Timeout = None, batch: Literal[False] = False) -> T: ...  # type: ignore[overload-overlap]

    @overload
    def get(self, timeout: Timeout, batch: int) -> list[T]: ...

    @overload
    def get(self, timeout: Timeout = None, *, batch: int) -> list[T]: ...

    def get(self, timeout: Timeout = None, batch: bool | int = False) -> Any:
        """Remove and return the first item, waiting until one is available.

        The item is lost if the caller crashes while processing it; use `claim` for at-least-once delivery. A
        delayed item becomes available when it is due.

        Args:
            timeout: None waits indefinitely, 0 does not wait.
            batch: False returns one item. A number n waits for n items and returns them as a list. True
                returns a list of all available items without waiting; `timeout` then limits the call, and
                None uses the client's timeout. More than 10,000 items or about 3 MiB take several requests.
                If a later request fails or times out, the items fetched so far are returned; in asyncio,
                cancellation loses them.

        Raises:
            CallTimeout: too few items were available; none was removed.
            QueueClosed: the queue was closed while the call was waiting.
        """
        return self._client.run(self._aio.get(timeout, batch), self._value)

    def get_nowait(self) -> T:
        """Remove and return the first item without waiting.

        Raises:
            queue.Empty: no item is available.
        """
        return self._client.run(self._aio.get_nowait(), self._value)

    def join(self, timeout: Timeout = None) -> None:
        """Wait until the queue is empty and every claim has been acknowledged.

        Polls about once a second, so it can miss a queue that is only briefly empty.

        Args:
            timeout: None waits indefinitely.

        Raises:
            CallTimeout: items were still unfinished when the timeout expired.
        """
        self._client.run(self._aio.join(timeout))

    def claim(self, timeout: Timeout = None, *, on_lost: Callable[[], object] | None = None) -> Claim[T]:
        """Reserve the first item while you process it: `with queue.claim() as claim: …`.

        If the block ends normally, the item is acknowledged. If it raises, the item is requeued at the head
        after `retry_delay`, and later items are delivered meanwhile. If the client's session ends, the item
        is requeued immediately. Delivery is therefore at-least-once: make the handler idempotent, and see
        `Claim.deliveries` and `deliveries_max`.

        Without a block, end the claim with `ack` or `nack`. In asyncio, `await queue.claim()` acquires it.

        Args:
            timeout: None waits indefinitely, 0 does not wait.
            on_lost: called without arguments if the claim is lost; it has its own thread.

        Raises, when the claim is acquired:
            CallTimeout: the queue stayed empty.
            QueueClosed: the queue was closed while the call was waiting.
        """
        with on_behalf_of_this_thread():
            made = Claim(self._client, self._aio.claim(timeout, on_lost=on_callback_thread(on_lost)))
        return made._awaited()

    def claim_many(
        self, count: int, timeout: Timeout = None, *, on_lost: Callable[[], object] | None = None
    ) -> list[Claim[T]]:
        """Wait for an item, then claim up to `count` available items. Acknowledge each claim separately.

        Args:
            count: 1 to 1,000. The batch also ends once it exceeds 4 MiB.
            timeout: None waits indefinitely, 0 does not wait.
            on_lost: called without arguments for each claim that is lost; it has its own thread.

        Raises:
            CallTimeout: the queue stayed empty.
            QueueClosed: the queue was closed while the call was waiting.
            UnsupportedVersion: the cluster version is too old; run `raftcoord upgrade`.
        """
        return self._claim_many(Claim, count, timeout, on_lost=on_callback_thread(on_lost))

    def claims(
        self,
        timeout: Timeout = None,
        *,
        on_lost: Callable[[], object] | None = None,
        ack_with_next: bool = False,
    ) -> Iterator[Claim[T]]:
        """Claim items one at a time, as a worker loop.

        Process each item inside `with claim:`. If the block raises, the item is requeued, and the
        exception ends the loop unless you catch it. The block also raises `LockLost` if the client's session
        has ended; the loop can continue afterwards. The loop ends when the queue is closed, unless the client
        has no session at that moment.

        Args:
            timeout: end the loop if no item arrives for this long. None waits indefinitely; 0 takes only the
                available items.
            on_lost: called without arguments if a claim is lost; it has its own thread.
            ack_with_next: pipeline each acknowledgement with the next claim, so that both share one round
                trip. If an acknowledgement fails, the loop raises the error on a later iteration or when it
                ends. After a `break`, the error is only logged.

        Raises:
            CallTimeout: no replica responded within the timeout.
        """
        return self._claims(Claim, timeout, on_lost=on_callback_thread(on_lost), ack_with_next=ack_with_next)

    def clear(self, timeout: Timeout = None) -> int:
        """Remove all waiting and delayed items, and return how many were removed.

        Claimed items, options and blocked calls are kept. More than 5,000 items take several requests, which
        other calls can interleave with.

        Args:
            timeout: time limit for each request; None uses the client's timeout.

        Raises:
            OutcomeUnknown: the call timed out after it was sent, and may still take effect.
            UnsupportedVersion: the cluster version is too old; run `raftcoord upgrade`.
        """
        return self._client.run(self._aio.clear(timeout))

    def qsize(self, timeout: Timeout = None) -> int:
        """Return the number of waiting and delayed items. Claimed items are not counted."""
        return self._client.run(self._aio.qsize(timeout))

    def items(self, timeout: Timeout = None, *, delayed: bool = False) -> Iterator[QueueItem[T]]:
        """Iterate over the waiting items in delivery order, without consuming them.

        Delayed items come last, ordered by due time. As with `qsize`, claimed items are left out. The listing
        is not a snapshot: an item that stays in place appears exactly once, but an item that is put, taken,
        requeued or becomes due meanwhile may be missing.

        Args:
            timeout: time limit for each page; None uses the client's timeout.
            delayed: list only the delayed items, without scanning the others.

        Raises:
            CallTimeout: no replica responded in time.
            UnsupportedVersion: the cluster version is too old; run `raftcoord upgrade`.
        """
        return self._items(timeout, delayed=delayed)

    def dead_letters(self, timeout: Timeout = None) -> Queue[T] | None:
        """Return this queue's dead-letter queue, or None if it has none.

        Raises:
            CallTimeout: no replica responded in time.
            UnsupportedVersion: the replicas run an older release.
        """
        return self._dead_letters(Queue, timeout)

    def close(self, timeout: Timeout = None) -> None:
        """Delete the queue, its items and its options. Blocked calls raise `QueueClosed`.

        A later operation on the same name creates a new, empty queue.
        """
        self._client.run(self._aio.close(timeout))
