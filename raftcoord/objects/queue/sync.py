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
    """Claims from several queues with one call, which waits in the line of each.

    The item with the highest priority goes first. Of equal ones, that of the queue that is named first does.
    `Claim.name` says which queue an item is from. The group itself is nothing in the store.

    It needs `raftcoord upgrade` first; else its calls raise `UnsupportedVersion`.

    Args:
        queues: 1 to 256 queues, or their names. The options and the type of a `Queue` count here, too.
        client: the client to use, which is also that of the queues; None takes the current one.
    """

    _aio: group_handle.QueueGroup[T]

    def __init__(self, queues: Iterable[Queue[T] | Name], client: Client | None = None) -> None:
        client = given_or_current(client)
        aio = group_handle.QueueGroup(queues, client.aio)  # type: ignore[arg-type]  # it unwraps them
        SyncHandle.__init__(self, client, aio)

    @property
    def names(self) -> list[Name]:
        """The names of the queues, in their order."""
        with on_behalf_of_this_thread():
            return self._aio.names

    def claim(self, timeout: Timeout = None, *, on_lost: Callable[[], object] | None = None) -> Claim[T]:
        """Reserve the first item of all queues; see `Queue.claim`. QueueClosed if one of them is closed."""
        with on_behalf_of_this_thread():
            made = Claim(self._client, self._aio.claim(timeout, on_lost=on_callback_thread(on_lost)))
        return made._awaited()

    def claim_many(
        self, count: int, timeout: Timeout = None, *, on_lost: Callable[[], object] | None = None
    ) -> list[Claim[T]]:
        """Wait for an item, and claim up to `count` of all queues, in their order; see `Queue.claim_many`."""
        return self._claim_many(Claim, count, timeout, on_lost=on_callback_thread(on_lost))

    def claims(
        self,
        timeout: Timeout = None,
        *,
        on_lost: Callable[[], object] | None = None,
        ack_with_next: bool = False,
    ) -> Iterator[Claim[T]]:
        """Iterate over claims of all queues; see `Queue.claims`. It ends when one of them is closed."""
        return self._claims(Claim, timeout, on_lost=on_callback_thread(on_lost), ack_with_next=ack_with_next)


@public("raftcoord")
class Claim(SyncLeaseHandle, Generic[T]):
    """The first item of a queue, held until it is acknowledged or put back; see `Queue.claim`.

    Its `name` is that of the queue which the item is from.
    """

    _aio: claim_handle.Claim[T]

    @property
    def fence(self) -> int:
        """The number of the claim: larger than that of every earlier grant of anything in the store.

        Raises:
            NotHolder: the claim has no item yet, or has ended.
            LockLost: the claim was lost.
        """
        with on_behalf_of_this_thread():
            return self._aio.fence

    @property
    def value(self) -> T:
        """The item."""
        with on_behalf_of_this_thread():
            return self._aio.value

    @property
    def deliveries(self) -> int:
        """How often the item has been delivered, this time included."""
        with on_behalf_of_this_thread():
            return self._aio.deliveries

    @property
    def headers(self) -> dict[str, str]:
        """The `headers` with which the item was put; an empty dict if there were none."""
        with on_behalf_of_this_thread():
            return self._aio.headers

    def ack(self, timeout: Timeout = None) -> None:
        """Acknowledge the item: it is done, and removed for good.

        Raises:
            NotHolder: the claim has ended before.
            LockLost: the client's session ended, and the item returned to the queue.
            QueueClosed: the queue was closed, and its items were removed.
            OutcomeUnknown: the call timed out; the client repeats it in the background.
        """
        self._client.run(self._aio.ack(timeout))

    def nack(self, delay: Timeout = None, timeout: Timeout = None) -> None:
        """Put the item back: it returns to the head of the queue after a delay. Raises: as `ack`.

        Items that have returned stand there in the order in which they first came.

        Args:
            delay: None takes the `retry_delay` of the queue, doubled with each delivery; 0 is at once.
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
    """A first-in-first-out queue. Each item goes to one `get`, and waiting calls are served in their order.

    If a client crashes before it confirms an item, the item returns to the head of the queue.

    The options belong to the queue, and not to this object. None takes what the queue has. The first program
    that gives an option sets it, also for a queue that exists. If another program gives another value, its
    first `put`, `get` or `claim` raises `InconsistentOptions`. `configure` changes options for all programs.

    Args:
        name: a str, int, bytes or tuple of these; None makes a random one.
        maxsize: how many items fit; 0 for no bound, as in a new queue. Items with which a `get` of several
            waits for more do not count.
        client: the client to use; None takes the current one.
        retry_delay: how long an item waits after its first failed delivery, doubled with each further one, up
            to 5 minutes; 1 s in a new queue. With 0 it returns at once: one worker then gets all in order.
        deliveries_max: how often `claim` delivers one item at most; 0 for no bound, as in a new queue.
        dead_letter: name of the queue for items that were delivered `deliveries_max` times and never
            acknowledged. Without one they are dropped. The queue needs a `deliveries_max` for it, from this
            program or from one before it; else the first call raises `InconsistentOptions`.
        unused_ttl: the queue is removed with its items if for so long nobody waited for an item, held a
            claim, or called `get`, `claim` or `configure`; 0 for never, as in a new queue. A `put` is no
            use, but if it makes the queue, that time begins.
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
        """The `maxsize` that this program gave; None takes what the queue has."""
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
        """Change options of the queue for all programs; None leaves an option as it is.

        Clients that have used the queue before go on, whatever they gave. Items that are in the queue or
        claimed stay. The delay of an item that waits already does not change.

        Args:
            timeout: bound on the call; None takes the client's own.

        Raises:
            CallTimeout: the call timed out, and had no effect.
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
        """Append an item; wait while the queue is full. Return True, or False if an item with the key waits.

        Args:
            timeout: None waits for ever, 0 does not wait.
            delay: the item joins the end of the line after this time. It counts for `maxsize` at once. If the
                call had to wait for room, the time begins then.
            key: puts the item only if no item with this key waits in the queue. An item that is claimed, or
                that somebody got, does not count, until it returns. Items that return are never dropped.
            priority: 0 to 9. Items with a higher one are taken first, those with the same one in their order.
            once_for: the key also counts while somebody works on the item, and for so long after it is done,
                such as "24h". If the item becomes a dead letter or is dropped, you may put it again at once.
            headers: a few texts for who claims the item, such as the context of OpenTelemetry; see
                `Claim.headers`.
            ttl: the item is dropped if it still waits so long after it joined the line. It does not expire
                while it is claimed, but is dropped if it would return after that time.

        Raises:
            TypeError: a value of this type cannot be stored.
            ValueTooLarge: it is over 1 MiB, or the headers are over 16 KiB.
            LimitReached: the queue has 1,000,000 keys with `once_for` already.
            UnsupportedVersion: `priority`, `once_for`, `headers` and `ttl` need `raftcoord upgrade` first.
            CallTimeout: the queue stayed full; the item is not in it.
            OutcomeUnknown: the call timed out after it was sent; the item may be in the queue.
            QueueClosed: the queue was closed while the call waited.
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
        """Append several items, all or none, next to each other. Otherwise like `put`.

        Raises:
            TypeError: `values` is a single str or bytes, or a value cannot be stored.
            ValueTooLarge: more than 10 000 items, more than fit into the queue, or 8 MiB together.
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
        """Remove the first item and return it; wait until there is one. Delayed items count when due.

        Args:
            timeout: None waits for ever, 0 does not wait.
            batch: False for one item. A number n: wait until there are n items, and return them as a list.
                True: return a list of all present items, without waiting for more; the timeout bounds the
                call, and None takes the client's own. More than 10 000 items or about 3 MiB come in several
                parts. If the call times out, it returns the parts that it has. In asyncio, a cancellation
                loses them.

        Raises:
            CallTimeout: there were too few items; none is removed.
            QueueClosed: the queue was closed while the call waited.
        """
        return self._client.run(self._aio.get(timeout, batch), self._value)

    def get_nowait(self) -> T:
        """Remove the first item and return it, without waiting.

        Raises:
            queue.Empty: there is none.
        """
        return self._client.run(self._aio.get_nowait(), self._value)

    def join(self, timeout: Timeout = None) -> None:
        """Wait until every item is done: none waits in the queue, and each claim was acknowledged.

        It looks about once a second. So it may miss a moment in which the queue was empty.

        Args:
            timeout: None waits for ever.

        Raises:
            CallTimeout: some items were not done in time.
        """
        self._client.run(self._aio.join(timeout))

    def claim(self, timeout: Timeout = None, *, on_lost: Callable[[], object] | None = None) -> Claim[T]:
        """Reserve the first item while you work on it: `with queue.claim() as claim: …`.

        If the block ends normally, the item is acknowledged. If it raises, the item returns to the head of
        the queue after the `retry_delay`; meanwhile later items are delivered. If the client's session ends,
        the item returns at once. An item may therefore be delivered more than once: see `Claim.deliveries`,
        and `deliveries_max`. Without a block, `ack` or `nack` ends the claim; in asyncio,
        `await queue.claim()` begins it.

        Args:
            timeout: None waits for ever, 0 does not wait.
            on_lost: called, without arguments, when the claim is lost; it has its own thread.

        Raises, when the claim begins:
            CallTimeout: the queue stayed empty.
            QueueClosed: the queue was closed while the call waited.
        """
        with on_behalf_of_this_thread():
            made = Claim(self._client, self._aio.claim(timeout, on_lost=on_callback_thread(on_lost)))
        return made._awaited()

    def claim_many(
        self, count: int, timeout: Timeout = None, *, on_lost: Callable[[], object] | None = None
    ) -> list[Claim[T]]:
        """Wait for an item, and claim up to `count` of those that are there then. Each claim ends by itself.

        Args:
            count: 1 to 1000. There may be fewer if they have over 4 MiB together.
            timeout: None waits for ever, 0 does not wait.
            on_lost: called, without arguments, for each lost claim; it has its own thread.

        Raises:
            CallTimeout: the queue stayed empty.
            QueueClosed: the queue was closed while the call waited.
            UnsupportedVersion: the cluster needs `raftcoord upgrade` first.
        """
        return self._claim_many(Claim, count, timeout, on_lost=on_callback_thread(on_lost))

    def claims(
        self,
        timeout: Timeout = None,
        *,
        on_lost: Callable[[], object] | None = None,
        ack_with_next: bool = False,
    ) -> Iterator[Claim[T]]:
        """Iterate over claims, one item after the other: the loop of a worker.

        Work on each item inside `with claim:`. If that block raises, the item returns to the queue;
        catch the exception, or it ends the loop. The block also raises `LockLost` if the client's session
        ended meanwhile. The loop can continue after that. It ends when the queue is closed, unless that
        happens while the client has no session.

        Args:
            timeout: the loop ends if no item comes for so long. None waits for ever; 0 takes what is there.
            on_lost: called, without arguments, when a claim is lost; it has its own thread.
            ack_with_next: the end of a block sends its acknowledgement, and does not wait for the answer:
                that and the next claim share one round trip. If it fails, the loop raises the error in place
                of a later claim, or at its end. After a `break` it is only logged.

        Raises:
            CallTimeout: no replica answered within the timeout.
        """
        return self._claims(Claim, timeout, on_lost=on_callback_thread(on_lost), ack_with_next=ack_with_next)

    def clear(self, timeout: Timeout = None) -> int:
        """Remove the items that wait, delayed ones included, and return how many there were.

        Claimed items, options and waiting calls stay. More than 5000 items are removed in several parts, and
        other calls may come in between.

        Args:
            timeout: bound on each part; None takes the client's own.

        Raises:
            OutcomeUnknown: the call timed out after it was sent, and may still take effect.
            UnsupportedVersion: the cluster needs `raftcoord upgrade` first.
        """
        return self._client.run(self._aio.clear(timeout))

    def qsize(self, timeout: Timeout = None) -> int:
        """Return how many items wait in the queue, delayed ones included. Claimed items do not count."""
        return self._client.run(self._aio.qsize(timeout))

    def items(self, timeout: Timeout = None, *, delayed: bool = False) -> Iterator[QueueItem[T]]:
        """Iterate over the items that wait, in the order in which they will be taken, and take none.

        The delayed ones come last, in the order in which they are due. Claimed items are not among them, as
        for `qsize`. An item that stays where it is comes once. One that is put, taken or returned meanwhile,
        or becomes due, may be missing.

        Args:
            timeout: how long to wait for each page of items; None takes the client's own timeout.
            delayed: only the delayed ones, at no cost for the others.

        Raises:
            CallTimeout: no replica answered in time.
            UnsupportedVersion: the cluster needs `raftcoord upgrade` first.
        """
        return self._items(timeout, delayed=delayed)

    def dead_letters(self, timeout: Timeout = None) -> Queue[T] | None:
        """Return the queue with the items that this one could not deliver; None if they are dropped.

        Raises:
            CallTimeout: no replica answered in time.
            UnsupportedVersion: the replicas run an older release.
        """
        return self._dead_letters(Queue, timeout)

    def close(self, timeout: Timeout = None) -> None:
        """Remove the queue with its items. Calls that wait on it raise `QueueClosed`.

        A later operation on the same name starts a new, empty queue.
        """
        self._client.run(self._aio.close(timeout))
