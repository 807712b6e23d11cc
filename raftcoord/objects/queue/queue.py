"""The replicated state of one queue: items, waiters, claims and deduplication keys.

The rules that change it are in `state.py`.

Invariants:
  1. `keys` counts the ready and delayed items with each key, and `retry_keys` those of them that were claimed
     before. Every path that adds or removes an item updates both.
  2. `DedupKeys` has a key in at most one of its two tables, because a put that would reserve it again is a
     duplicate.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any, Final

from msgspec import Struct, field

from raftcoord.machine.frozen_list import join_parts
from raftcoord.machine.sharded_dict import ShardedDict
from raftcoord.machine.sizes import SLOT_BYTES
from raftcoord.machine.sorted_list import SortedList
from raftcoord.machine.wait_queue import Waiter, Waiters, encode_waiters, list_waiters
from raftcoord.objects.queue.items import (
    Claim,
    DelayedItem,
    Item,
    PositionedItem,
    priority_of,
    size_of,
    without_position,
)
from raftcoord.objects.queue.operations import NO_OPTIONS, Get, Options, TimedOptions
from raftcoord.objects.queue.ready_items import ReadyItems
from raftcoord.protocol.frames import FRAME_BYTES_MAX
from raftcoord.protocol.operation import BATCH_ITEMS_MAX, RESULT_BYTES_MAX

QUEUE_ITEMS_MAX: Final = 10_000_000  # also applies without a maxsize
# The margin covers 5 header bytes for BATCH_ITEMS_MAX items.
GET_BYTES_MAX: Final = FRAME_BYTES_MAX - 64 * 1024
# Shared by all queues that have never had an item with a key, which saves allocations for most queues.
_NO_KEYS: Final[ShardedDict[int]] = ShardedDict()


class Queue(Struct, eq=False):
    """A named queue. A queue that is recreated under the same name gets a new `incarnation` number."""

    name: bytes
    incarnation: int
    mark: int
    options: Options = NO_OPTIONS
    items: ReadyItems = field(default_factory=ReadyItems)
    delayed: SortedList[DelayedItem] | tuple[()] = ()
    keys: ShardedDict[int] = _NO_KEYS
    retry_keys: ShardedDict[int] = _NO_KEYS
    dedup: DedupKeys | None = None  # None until the first put with `once_for`
    getters: Waiters = field(default_factory=OrderedDict)
    putters: Waiters = field(default_factory=OrderedDict)
    claims: dict[int, Claim] = {}  # by fencing token, oldest first
    loans: int = 0  # neither confirmed nor returned yet
    last_number: int = 0  # counter for loans, claims, delayed items and expiring items
    idle_since_ms: int | None = None  # None while the queue is in use, or if it has no idle TTL
    take_count: int = 0  # for metrics only; not part of the replicated state
    size_bytes: int = 0

    def fields(self) -> list[Any]:
        """Return the snapshot encoding."""
        heads = self.items.heads
        return [
            self.name,
            self.stored_options,
            self.incarnation,
            self.loans,
            self.last_number,
            join_parts(self.items.frozen()),
            join_parts(self.delayed.frozen()) if self.delayed else [],
            self._stored_getters(),
            encode_waiters(self.putters),
            [[fence, *claim.fields()] for fence, claim in self.claims.items()],
            *(self.dedup.fields() if self.dedup else [[], []] if heads else []),  # absent before version 2
            *heads,
        ]

    def _stored_getters(self) -> list[Any]:
        """Encode the getters. A multi-queue wait is stored in its first queue; other queues refer to it."""
        pairs = zip(list_waiters(self.getters), encode_waiters(self.getters), strict=True)
        return [stored if waiter.name == self.name else stored[:2] for waiter, stored in pairs]

    @property
    def stored_options(self) -> list[Any]:
        """The snapshot encoding of the options, followed by `idle_since_ms` for `TimedOptions`."""
        stored = self.options.stored
        return [*stored, self.idle_since_ms] if isinstance(self.options, TimedOptions) else stored

    @property
    def unused_ttl_ms(self) -> int:
        """The idle time after which the queue is closed; 0 for never."""
        return self.options.unused_ttl_ms or 0 if isinstance(self.options, TimedOptions) else 0

    @property
    def first_getter(self) -> Waiter:
        return next(iter(self.getters.values()))

    @property
    def size(self) -> int:
        """The number of ready and delayed items."""
        return self.items.length + len(self.delayed)

    @property
    def maxsize(self) -> int:
        """The capacity in items; 0 for unbounded."""
        return self.options.maxsize or 0

    def has_room(self, count: int, options: Options | None = None, ready: int = 0, delayed: int = 0) -> bool:
        """Whether `count` more items fit. The other arguments are as for `room`."""
        return count <= self.room(options, ready, delayed)

    def room(self, options: Options | None = None, ready: int = 0, delayed: int = 0) -> int:
        """Return how many more items fit. Items in the first getter's incomplete batch do not count.

        Otherwise, with `maxsize` 5 and 3 items ready, a get of 4 and a put of 3 would deadlock and block
        every waiter behind them.

        Args:
            options: the options to assume; None for the current options.
            ready: additional ready items to assume.
            delayed: additional delayed items to assume.
        """
        ready += self.items.length
        size = len(self.delayed) + delayed + (0 if self._is_awaited_by_getter(ready) else ready)
        return min((options or self.options).maxsize or QUEUE_ITEMS_MAX, QUEUE_ITEMS_MAX) - size

    def has_room_for_keys(self, count: int) -> bool:
        """Whether `count` more deduplication keys can be reserved."""
        return len(self.dedup or ()) + count <= ONCE_KEYS_MAX

    def _is_awaited_by_getter(self, ready: int) -> bool:
        """Whether the first getter is waiting for a batch of more than `ready` items."""
        for waiter in self.getters.values():
            return isinstance(waiter.operation, Get) and waiter.operation.count > ready
        return False

    def is_unused(self) -> bool:
        """Whether the queue holds no state, so that it can be dropped from the table."""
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

    # Adding and removing items.

    def append(self, items: Sequence[Item]) -> None:
        """Append items at the tail. Either none of them expires, or all share one expiry and priority."""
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
        """Insert positioned items at their positions, and other items at the tail."""
        values = [item for item in items if type(item) is bytes]
        if len(values) == len(items):
            self.items.extend_plain(values)
        else:
            self.count_keys(items, 1)
            self.items.extend(items)

    def delay(self, item: Item, due_ms: int, *, is_redelivery: bool) -> DelayedItem:
        """Hold an item back until `due_ms`, and return its entry."""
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
        """Remove and return the delayed item with the earliest due time."""
        assert self.delayed
        delayed = self.delayed.pop_first()
        self.count_keys((delayed.item,), -1)
        return delayed

    def count_keys(self, items: Iterable[Item], delta: int) -> None:
        """Update the key counts for items that are added (`delta` 1) or removed (`delta` -1)."""
        for item in map(without_position, items):
            if not isinstance(item, bytes) and item.key is not None:
                if self.keys is _NO_KEYS:
                    self.keys, self.retry_keys = ShardedDict(), ShardedDict()
                for counts in (self.keys, self.retry_keys) if item.deliveries else (self.keys,):
                    count = counts.get(item.key, 0) + delta
                    if count:
                        counts.put(item.key, count)
                    else:
                        counts.pop(item.key)

    def has_undelivered(self, key: bytes) -> bool:
        """Whether an item with this key is waiting for its first delivery."""
        return self.keys.get(key, 0) > self.retry_keys.get(key, 0)

    @property
    def expires_ms(self) -> int | None:
        """The next time at which an item, a key or the queue expires; None for never."""
        times_ms = (
            self.dedup.next_ms if self.dedup else None,
            self.items.expires_ms,
            None if self.idle_since_ms is None else self.idle_since_ms + self.unused_ttl_ms,
        )
        return min([time_ms for time_ms in times_ms if time_ms is not None], default=None)

    # Response size limits.

    def fits_in_result(self, count: int) -> bool:
        return sum(map(size_of, islice(self.items, count))) <= GET_BYTES_MAX

    def drain_count(self) -> int:
        """Return how many items a drain removes: as many as fit into one response."""
        size_bytes = 0
        for count, item in enumerate(islice(self.items, BATCH_ITEMS_MAX)):
            size_bytes += size_of(item)
            if size_bytes > RESULT_BYTES_MAX:
                return count
        return min(len(self.items), BATCH_ITEMS_MAX)


ONCE_KEYS_MAX: Final = 1_000_000  # per queue


class DedupKeys:
    """Deduplication keys reserved by `once_for`: pending until the item is done, then until an expiry."""

    __slots__ = ("_done", "_expiries", "_pending")

    def __init__(self, unfinished: list[bytes], expiries: list[tuple[int, bytes]]) -> None:
        self._pending: ShardedDict[bytes] = ShardedDict()  # each value is its key, for `frozen_values`
        self._done: ShardedDict[None] = ShardedDict()
        self._expiries = expiries  # min-heap of (expiry time, key)
        for key in unfinished:
            self._pending.put(key, key)
        for _, key in expiries:
            self._done.put(key, None)

    def __len__(self) -> int:
        return len(self._pending) + len(self._done)

    def __contains__(self, key: bytes) -> bool:
        return key in self._pending or key in self._done

    @property
    def is_full(self) -> bool:
        """Whether the limit on reserved keys is reached."""
        return len(self) >= ONCE_KEYS_MAX

    @property
    def next_ms(self) -> int | None:
        """When the next key expires; None if all keys are pending."""
        return self._expiries[0][0] if self._expiries else None

    # Each of these methods returns the change in stored bytes.

    def add(self, key: bytes) -> int:
        """Reserve the key of a newly enqueued item."""
        self._pending.put(key, key)
        return SLOT_BYTES + len(key)

    def finish(self, key: bytes, until_ms: int) -> int:
        """Mark the key's item as done, and keep the key reserved until `until_ms`."""
        self._pending.pop(key)
        self._done.put(key, None)
        heapq.heappush(self._expiries, (until_ms, key))
        return 2 * SLOT_BYTES

    def discard(self, key: bytes) -> int:
        """Release the key of an item that was dropped or dead-lettered."""
        self._pending.pop(key)
        return -SLOT_BYTES - len(key)

    def expire_next(self) -> int:
        """Release the key with the earliest expiry."""
        _, key = heapq.heappop(self._expiries)
        self._done.pop(key)
        return -3 * SLOT_BYTES - len(key)

    def fields(self) -> list[Any]:
        """Return the snapshot encoding. The heap has the same layout on every replica."""
        return [join_parts(self._pending.frozen_values()), list(self._expiries)]
