"""One queue: its items in order, its lines of waits, its claims and its keys. The rules are in `state.py`.

Invariants:
  1. `keys` counts the items with a key that wait here, delayed ones included. All ways in and out count them.
  2. A key is in one of the two tables of `DedupKeys` at most: no second item with it is let in meanwhile.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any, Final

from msgspec import Struct, field

from raftcoord.machine.sizes import SLOT_BYTES
from raftcoord.machine.sorted_list import SortedList
from raftcoord.machine.wait_queue import Waiter, Waiters, encode_waiters, list_waiters
from raftcoord.objects.queue.items import (
    Claim,
    DelayedItem,
    Item,
    PositionedItem,
    encode_items,
    priority_of,
    size_of,
    without_position,
)
from raftcoord.objects.queue.operations import NO_OPTIONS, Get, Options, TimedOptions
from raftcoord.objects.queue.ready_items import ReadyItems
from raftcoord.protocol.frames import FRAME_BYTES_MAX
from raftcoord.protocol.operation import BATCH_ITEMS_MAX, RESULT_BYTES_MAX

QUEUE_ITEMS_MAX: Final = 10_000_000  # also of a queue without maxsize
GET_BYTES_MAX: Final = FRAME_BYTES_MAX - 64 * 1024  # BATCH_ITEMS_MAX items have headers of 5 bytes


class Queue(Struct, eq=False):
    """A named queue. `birth` is the number of its incarnation: after `close`, the next one has another."""

    name: bytes
    incarnation: int
    mark: int
    options: Options = NO_OPTIONS
    items: ReadyItems = field(default_factory=ReadyItems)
    delayed: SortedList[DelayedItem] | tuple[()] = ()
    keys: dict[bytes, int] = {}
    dedup: DedupKeys | None = None  # until the first key is to be taken once
    getters: Waiters = field(default_factory=OrderedDict)
    putters: Waiters = field(default_factory=OrderedDict)
    claims: dict[int, Claim] = {}  # by fence, in the order in which they were taken
    loans: int = 0  # not confirmed and not returned
    last_number: int = 0  # loans, claims, delays and items that expire, since its birth
    idle_since_ms: int | None = None  # None while it is used, or if it stays however long it is not
    take_count: int = 0  # how often items were; only metrics show it, so it is no part of the state
    size_bytes: int = 0

    def fields(self) -> list[Any]:
        """Return the queue as plain values."""
        heads = self.items.heads
        return [
            self.name,
            self.stored_options,
            self.incarnation,
            self.loans,
            self.last_number,
            encode_items(self.items.stored()),
            list(self.delayed),
            self._stored_getters(),
            encode_waiters(self.putters),
            [[fence, *claim.fields()] for fence, claim in self.claims.items()],
            *(self.dedup.fields() if self.dedup else [[], []] if heads else []),  # none before version 2
            *heads,
        ]

    def _stored_getters(self) -> list[Any]:
        """A wait for several queues is stored in the first one; the others have its session and sequence."""
        pairs = zip(list_waiters(self.getters), encode_waiters(self.getters), strict=True)
        return [stored if waiter.name == self.name else stored[:2] for waiter, stored in pairs]

    @property
    def stored_options(self) -> list[Any]:
        """The options as plain values; if the queue may expire, since when it is not used."""
        stored = self.options.stored
        return [*stored, self.idle_since_ms] if isinstance(self.options, TimedOptions) else stored

    @property
    def unused_ttl_ms(self) -> int:
        """How long it stays unused; 0 for ever."""
        return self.options.unused_ttl_ms or 0 if isinstance(self.options, TimedOptions) else 0

    @property
    def first_getter(self) -> Waiter:
        return next(iter(self.getters.values()))

    @property
    def size(self) -> int:
        """How many items wait here, those that wait for their time included."""
        return self.items.length + len(self.delayed)

    @property
    def maxsize(self) -> int:
        """How many items fit; 0 for no bound."""
        return self.options.maxsize or 0

    def has_room(self, count: int, options: Options | None = None, ready: int = 0, delayed: int = 0) -> bool:
        """Whether so many more items fit. Those that the first getter waits with do not count.

        Otherwise a get of 4 items that waits with 3 of 5, and a put of 3 more, would wait for each other for
        ever, and all others behind them.

        Args:
            options: those that the queue will have by then.
            in_line: so many further items will be in the line by then.
            delayed: so many further ones will wait for their time.
        """
        ready += self.items.length
        size = len(self.delayed) + delayed + (0 if self._is_awaited_by_getter(ready) else ready)
        return size + count <= min((options or self.options).maxsize or QUEUE_ITEMS_MAX, QUEUE_ITEMS_MAX)

    def has_room_for_keys(self, count: int) -> bool:
        """Whether so many more keys can be taken once."""
        return len(self.dedup or ()) + count <= ONCE_KEYS_MAX

    def _is_awaited_by_getter(self, ready: int) -> bool:
        """Whether the first getter takes all items that are in the line, once there are more."""
        for waiter in self.getters.values():
            return isinstance(waiter.operation, Get) and waiter.operation.count > ready
        return False

    def is_unused(self) -> bool:
        return not (
            self.getters
            or self.items.length
            or self.putters
            or self.loans
            or self.claims
            or self.delayed
            or self.dedup
            or self.options != NO_OPTIONS
        )

    # Items that come and go.

    def append(self, items: Sequence[Item]) -> None:
        """Put items at the end of the line; either all of them expire, and have one priority, or none."""
        if items and isinstance(items[0], PositionedItem):
            position, expires_ms = self.items.last_position(priority_of(items[0])), items[0].expires_ms
            numbered = enumerate(items, self.last_number + 1)
            items = [
                PositionedItem(position, number, without_position(item), expires_ms)
                for number, item in numbered
            ]
            self.last_number += len(items)
        self.insert(items)

    def insert(self, items: Sequence[Item]) -> None:
        """Put items at the places that they say, or else at the end of the line."""
        values = [item for item in items if type(item) is bytes]
        if len(values) == len(items):
            self.items.extend_plain(values)
        else:
            self.count_keys(items, 1)
            self.items.extend(items)

    def delay(self, item: Item, due_ms: int, *, is_redelivery: bool) -> DelayedItem:
        """Let an item wait for its time."""
        self.last_number += 1
        delayed = DelayedItem(due_ms, self.last_number, is_redelivery, item)
        self.add_delayed((delayed,))
        return delayed

    def add_delayed(self, delayed: Iterable[DelayedItem]) -> None:
        if not self.delayed:
            self.delayed = SortedList()
        for entry in delayed:
            self.delayed.add(entry)
            self.count_keys((entry.item,), 1)

    def pop_due(self) -> DelayedItem:
        """Remove the item that is due first."""
        assert self.delayed
        delayed = self.delayed.first
        self.delayed.discard(delayed)
        self.count_keys((delayed.item,), -1)
        return delayed

    def count_keys(self, items: Iterable[Item], delta: int) -> None:
        """Count the keys of items that come, or of those that go."""
        for item in map(without_position, items):
            if not isinstance(item, bytes) and item.key is not None:
                count = self.keys.get(item.key, 0) + delta
                if count:
                    self.keys[item.key] = count
                else:
                    del self.keys[item.key]

    @property
    def due_ms(self) -> int | None:
        """When the next item is due or expires, a key is forgotten, or the queue expires; None for never."""
        times_ms = (
            self.delayed.first.due_ms if self.delayed else None,
            self.dedup.next_ms if self.dedup else None,
            self.items.expires_ms,
            None if self.idle_since_ms is None else self.idle_since_ms + self.unused_ttl_ms,
        )
        return min([time_ms for time_ms in times_ms if time_ms is not None], default=None)

    # What fits into an answer.

    def fits_in_result(self, count: int) -> bool:
        return sum(map(size_of, islice(self.items, count))) <= GET_BYTES_MAX

    def drain_count(self) -> int:
        """Return how many items a drain removes: all, or as many as its bounds allow."""
        size_bytes = 0
        for count, item in enumerate(islice(self.items, BATCH_ITEMS_MAX)):
            size_bytes += size_of(item)
            if size_bytes > RESULT_BYTES_MAX:
                return count
        return min(len(self.items), BATCH_ITEMS_MAX)


ONCE_KEYS_MAX: Final = 1_000_000  # of one queue


class DedupKeys:
    """Keys of items that were put with `once_for`."""

    __slots__ = ("_done", "_expiries", "_pending")

    def __init__(self, unfinished: list[bytes], expiries: list[tuple[int, bytes]]) -> None:
        self._pending = dict.fromkeys(unfinished)
        self._expiries = expiries  # a heap
        self._done = {key for _, key in expiries}

    def __len__(self) -> int:
        return len(self._pending) + len(self._done)

    def __contains__(self, key: bytes) -> bool:
        return key in self._pending or key in self._done

    @property
    def is_full(self) -> bool:
        """Whether no further key can be taken."""
        return len(self) >= ONCE_KEYS_MAX

    @property
    def next_ms(self) -> int | None:
        """When the next key is forgotten; None if all items are still to be done."""
        return self._expiries[0][0] if self._expiries else None

    # Each of these returns how many bytes of the store the keys take more.

    def add(self, key: bytes) -> int:
        """An item with this key was put."""
        self._pending[key] = None
        return SLOT_BYTES + len(key)

    def finish(self, key: bytes, until_ms: int) -> int:
        """Its item is done: forget the key at this time."""
        del self._pending[key]
        self._done.add(key)
        heapq.heappush(self._expiries, (until_ms, key))
        return 2 * SLOT_BYTES

    def discard(self, key: bytes) -> int:
        """Its item was not done, and does not return."""
        del self._pending[key]
        return -SLOT_BYTES - len(key)

    def expire_next(self) -> int:
        """Forget the key whose time has come first."""
        _, key = heapq.heappop(self._expiries)
        self._done.remove(key)
        return -3 * SLOT_BYTES - len(key)

    def fields(self) -> list[Any]:
        """Return the keys as plain values. All replicas have the heap in the same order."""
        return [list(self._pending), list(self._expiries)]
