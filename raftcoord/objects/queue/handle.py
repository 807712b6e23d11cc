"""A queue shared by all clients, for asyncio."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from queue import Empty
from types import UnionType
from typing import Any, ClassVar, Final, Literal, NoReturn, overload

from raftcoord.client.client import Client
from raftcoord.client.handle import TimeoutMessages, each_of
from raftcoord.client.logs import get_logger
from raftcoord.client.timeouts import Timeout
from raftcoord.client.typed_handle import TypedHandle
from raftcoord.client.typed_values import T, unpack_all, unpack_item
from raftcoord.objects.queue.claim_handle import Claim, ClaimLoop, Source, claim_many
from raftcoord.objects.queue.listed_handle import LISTING_UNSUPPORTED, ItemPage, QueueItem, decode_page
from raftcoord.objects.queue.operations import (
    ALL,
    CLEARED_MAX,
    PAGE_ITEMS_MAX,
    ClaimMany,
    Clear,
    Close,
    Configure,
    ConfigureTimed,
    Get,
    GetTimed,
    Items,
    Place,
    Put,
    PutLabelled,
    PutTimed,
    Size,
    TimedOptions,
    Unfinished,
)
from raftcoord.objects.queue.options_handle import (
    DeclaredOptions,
    get_operation,
    parse_options,
    put_operation,
    with_dead_letters,
)
from raftcoord.protocol.errors import (
    CallTimeout,
    Code,
    RaftcoordError,
    UnsupportedVersion,
    ValueTooLarge,
)
from raftcoord.protocol.frames import FRAME_BYTES_MAX
from raftcoord.protocol.operation import BATCH_ITEMS_MAX, RESULT_BYTES_MAX
from raftcoord.protocol.public import public
from raftcoord.protocol.values import VALUE_BYTES_MAX, Name, pack_value

logger = get_logger(__name__)

_JOIN_PAUSE_S: Final = 0.05  # doubled with each look
_JOIN_PAUSE_S_MAX: Final = 1.0


_ENVELOPE_BYTES: Final = 64 * 1024  # sequence, acked, name and the lengths of the items
_ITEM_HEADER_BYTES: Final = 5


@public("raftcoord.aio")
class Queue(TypedHandle[T]):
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

    KIND: ClassVar[str] = "queue"
    TIMEOUT_MESSAGES: ClassVar[TimeoutMessages] = {
        **dict.fromkeys((Put, PutLabelled, PutTimed), "stayed full"),
        **dict.fromkeys((Get, GetTimed), "had too few items"),
        ClaimMany: "stayed empty",
    }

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
        options = parse_options(maxsize, retry_delay, deliveries_max, dead_letter, unused_ttl)
        if dead_letter is not None and deliveries_max == 0:
            raise ValueError(
                "dead_letter gets the items that were delivered deliveries_max times: give both, such as "
                "deliveries_max=5"
            )
        self._arguments: dict[str, Any] = {
            "maxsize": maxsize,
            "retry_delay": retry_delay,
            "deliveries_max": deliveries_max,
            "dead_letter": dead_letter,
            "unused_ttl": unused_ttl,
        }
        super().__init__(name, client, type=type)
        options = with_dead_letters(options, dead_letter, self._client, self._key)
        self._declared_options = DeclaredOptions(options, self._client, self._key)
        self._sources = (Source(self._name, self._key, self._declared_options, self._unpack_now),)

    def _options(self) -> dict[str, Any]:
        return {**super()._options(), **self._arguments}

    @property
    def maxsize(self) -> int | None:
        """The `maxsize` that this program gave; None takes what the queue has."""
        maxsize: int | None = self._arguments["maxsize"]
        return maxsize

    def _raise_for_code(self, code: int, payload: Any) -> NoReturn:
        self._declared_options.check_conflict(self._what, code, payload)
        super()._raise_for_code(code, payload)

    async def configure(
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
        options = parse_options(maxsize, retry_delay, deliveries_max, dead_letter, unused_ttl)
        options = with_dead_letters(options, dead_letter, self._client, self._key)
        if isinstance(options, TimedOptions):
            await self._call(ConfigureTimed(self._key, options), timeout)
        else:
            await self._call(Configure(self._key, options), timeout)
        given = (maxsize, retry_delay, deliveries_max, dead_letter, unused_ttl)
        for argument, value in zip(self._arguments, given, strict=True):
            if value is not None:
                self._arguments[argument] = value
        self._declared_options.update(options)

    async def put(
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
        with self._declared_options as options:
            operation = put_operation(
                self._key,
                [self._pack(value)],
                options,
                delay=delay,
                key=key,
                priority=priority,
                once_for=once_for,
                headers=headers,
                ttl=ttl,
            )
            return await self._call(operation, timeout) > 0

    async def put_many(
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
        blobs = pack_items(values, self._pack)
        with self._declared_options as options:
            operation = put_operation(
                self._key, blobs, options, delay=delay, priority=priority, headers=headers, ttl=ttl
            )
            if blobs:
                await self._call(operation, timeout)

    @overload
    async def get(self, timeout: Timeout = None, batch: Literal[False] = False) -> T: ...  # type: ignore[overload-overlap]
    @overload
    async def get(self, timeout: Timeout, batch: int) -> list[T]: ...
    @overload
    async def get(self, timeout: Timeout = None, *, batch: int) -> list[T]: ...
    async def get(self, timeout: Timeout = None, batch: bool | int = False) -> Any:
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
        count = item_count(batch)
        if count == ALL:
            return await self._drain(timeout)
        with self._declared_options as options:
            try:
                blobs = await self._call(get_operation(self._key, count, options), timeout)
            except CallTimeout as error:
                if batch is False and type(timeout) is int and timeout > 1:
                    error.add_note(f"{timeout} is the timeout: get(batch={timeout}) takes {timeout} items.")
                raise
        return unpack_item(self._unpack, blobs[0]) if batch is False else unpack_all(self._unpack, blobs)

    async def get_nowait(self) -> T:
        """Remove the first item and return it, without waiting.

        Raises:
            queue.Empty: there is none.
        """
        with self._declared_options as options:
            operation = get_operation(self._key, 1, options, wait=False)
            code, payload = await self._client.request(operation, None)
            if code and code != Code.EMPTY:
                self._raise_for_code(code, payload)
        if code:
            raise Empty
        return unpack_item(self._unpack, payload[0])

    async def join(self, timeout: Timeout = None) -> None:
        """Wait until every item is done: none waits in the queue, and each claim was acknowledged.

        It looks about once a second. So it may miss a moment in which the queue was empty.

        Args:
            timeout: None waits for ever.

        Raises:
            CallTimeout: some items were not done in time.
        """
        deadline, pause_s = self._deadline(timeout), _JOIN_PAUSE_S
        while await self._call(Unfinished(self._key), deadline.left_s()):
            left_s = deadline.left_s()
            if left_s == 0:
                raise self._timeout_error("has items that are not done", timeout)
            await asyncio.sleep(pause_s if left_s is None else min(pause_s, left_s))
            pause_s = min(2 * pause_s, _JOIN_PAUSE_S_MAX)

    async def _drain(self, timeout: Timeout) -> list[T]:
        """Remove all present items, in as many calls as that needs."""
        deadline = self._deadline(timeout)
        items: list[bytes] = []
        while True:
            try:
                with self._declared_options as options:
                    operation = get_operation(self._key, ALL, options, wait=False)
                    blobs = await self._call(operation, deadline.left_s())
            except RaftcoordError as error:
                if not items:
                    raise
                logger.warning("drain_incomplete queue=%r items=%d error=%r", self._name, len(items), error)
                break  # they have left the queue, and an exception would lose them
            items += blobs
            if not may_have_more(blobs):
                break
        return unpack_all(self._unpack, items)

    def claim(self, timeout: Timeout = None, *, on_lost: Callable[[], object] | None = None) -> Claim[T]:
        """Reserve the first item while you work on it: `async with queue.claim() as claim: …`.

        If the block ends normally, the item is acknowledged. If it raises, the item returns to the head of
        the queue after the `retry_delay`; meanwhile later items are delivered. If the client's session ends,
        the item returns at once. An item may therefore be delivered more than once: see `Claim.deliveries`,
        and `deliveries_max`. Without a block, `ack` or `nack` ends the claim; in asyncio,
        `await queue.claim()` begins it.

        Args:
            timeout: None waits for ever, 0 does not wait.
            on_lost: called, without arguments, when the claim is lost; it must not block.

        Raises, when the claim begins:
            CallTimeout: the queue stayed empty.
            QueueClosed: the queue was closed while the call waited.
        """
        return Claim(self._client, self._sources, timeout, on_lost)

    async def claim_many(
        self, count: int, timeout: Timeout = None, *, on_lost: Callable[[], object] | None = None
    ) -> list[Claim[T]]:
        """Wait for an item, and claim up to `count` of those that are there then. Each claim ends by itself.

        Args:
            count: 1 to 1000. There may be fewer if they have over 4 MiB together.
            timeout: None waits for ever, 0 does not wait.
            on_lost: called, without arguments, for each lost claim; it must not block.

        Raises:
            CallTimeout: the queue stayed empty.
            QueueClosed: the queue was closed while the call waited.
            UnsupportedVersion: the cluster needs `raftcoord upgrade` first.
        """
        return await claim_many(self, self._sources, count, timeout, on_lost)

    async def claims(
        self,
        timeout: Timeout = None,
        *,
        on_lost: Callable[[], object] | None = None,
        ack_with_next: bool = False,
    ) -> AsyncIterator[Claim[T]]:
        """Iterate over claims, one item after the other: the loop of a worker.

        Work on each item inside `async with claim:`. If that block raises, the item returns to the queue;
        catch the exception, or it ends the loop. The block also raises `LockLost` if the client's session
        ended meanwhile. The loop can continue after that. It ends when the queue is closed, unless that
        happens while the client has no session.

        Args:
            timeout: the loop ends if no item comes for so long. None waits for ever; 0 takes what is there.
            on_lost: called, without arguments, when a claim is lost; it must not block.
            ack_with_next: the end of a block sends its acknowledgement, and does not wait for the answer:
                that and the next claim share one round trip. If it fails, the loop raises the error in place
                of a later claim, or at its end. After a `break` it is only logged.

        Raises:
            CallTimeout: no replica answered within the timeout.
        """
        loop = ClaimLoop[T](self, self._sources, timeout, on_lost, ack_with_next=ack_with_next)
        while (claim := await loop.next()) is not None:
            yield claim

    async def clear(self, timeout: Timeout = None) -> int:
        """Remove the items that wait, delayed ones included, and return how many there were.

        Claimed items, options and waiting calls stay. More than 5000 items are removed in several parts, and
        other calls may come in between.

        Args:
            timeout: bound on each part; None takes the client's own.

        Raises:
            OutcomeUnknown: the call timed out after it was sent, and may still take effect.
            UnsupportedVersion: the cluster needs `raftcoord upgrade` first.
        """
        count, part = 0, CLEARED_MAX
        while part == CLEARED_MAX:
            part = await self._call(Clear(self._key, CLEARED_MAX), timeout)
            count += part
        return count

    async def qsize(self, timeout: Timeout = None) -> int:
        """Return how many items wait in the queue, delayed ones included. Claimed items do not count."""
        return await self._call(Size(self._key), timeout)

    async def items(self, timeout: Timeout = None, *, delayed: bool = False) -> AsyncIterator[QueueItem[T]]:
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
        page = await self._page(None, timeout, delayed=delayed)
        for item in page.items:
            yield item
        while page.cursor is not None:
            page = await self._page(page.cursor, timeout, delayed=delayed)
            for item in page.items:
                yield item

    async def _page(
        self, place: Place | None, timeout: Timeout, items_max: int = PAGE_ITEMS_MAX, *, delayed: bool = False
    ) -> ItemPage[T]:
        """Return the items that follow a place."""
        try:
            result = await self._call(Items(self._key, items_max, place, bool(delayed)), timeout)
        except UnsupportedVersion:
            raise UnsupportedVersion(f"{self._what} {LISTING_UNSUPPORTED}") from None
        return decode_page(result, self._unpack_now)

    async def dead_letters(self, timeout: Timeout = None) -> Queue[T] | None:
        """Return the queue with the items that this one could not deliver; None if they are dropped.

        Raises:
            CallTimeout: no replica answered in time.
            UnsupportedVersion: the replicas run an older release.
        """
        from raftcoord.objects.store.names_handle import to_object_info
        from raftcoord.objects.store.operations import Find, find_entry

        entry = find_entry("queues", await self._call(Find([self._key]), timeout))
        if entry is not None and entry.dead_letters is not None:
            name = to_object_info(entry, self._client.namespace).dead_letters
            found = Queue[T](name, client=self._client, type=self._type)
            if found._key != entry.dead_letters:
                raise ValueError(f"{found._what} is in another namespace than this client")
            return found
        name = self._arguments["dead_letter"]  # which the next call gives to the queue
        return None if name is None else Queue(name, client=self._client, type=self._type)

    async def close(self, timeout: Timeout = None) -> None:
        """Remove the queue with its items. Calls that wait on it raise `QueueClosed`.

        A later operation on the same name starts a new, empty queue.
        """
        await self._call(Close(self._key), timeout)


def may_have_more(blobs: list[bytes]) -> bool:
    """Whether there may be more items than a `get` of all has returned."""
    # With fewer bytes, one more item of the largest size would have fitted.
    return len(blobs) >= BATCH_ITEMS_MAX or sum(map(len, blobs)) >= RESULT_BYTES_MAX - VALUE_BYTES_MAX


def item_count(batch: bool | int) -> int:
    """Return how many items a `get` asks for, or `ALL`. Raises TypeError or ValueError."""
    if type(batch) is bool:
        return ALL if batch else 1
    if type(batch) is not int:
        raise TypeError(f"batch is a bool or an int, not {type(batch).__qualname__}")
    if not 1 <= batch <= BATCH_ITEMS_MAX:
        raise ValueError(f"batch must be between 1 and {BATCH_ITEMS_MAX}, not {batch}")
    return batch


def pack_items(values: Iterable[Any], pack: Callable[[Any], bytes] = pack_value) -> list[bytes]:
    """Return the items of one put as blobs. Raises TypeError, or ValueTooLarge before anything is sent."""
    blobs: list[bytes] = []
    bytes_left = FRAME_BYTES_MAX - _ENVELOPE_BYTES
    for value in each_of(values):
        blob = pack(value)
        bytes_left -= len(blob) + _ITEM_HEADER_BYTES
        if len(blobs) == BATCH_ITEMS_MAX:
            raise ValueTooLarge(f"one put takes at most {BATCH_ITEMS_MAX} items; use several")
        if bytes_left < 0:
            raise ValueTooLarge(f"one put takes at most {FRAME_BYTES_MAX} bytes; use several")
        blobs.append(blob)
    return blobs
