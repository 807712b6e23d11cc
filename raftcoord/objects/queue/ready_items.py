"""The items of a queue that can be taken now, in their order. The rules are in `state.py`.

Each priority has a lane. Most items stand in its `deque`, where their positions follow from that of the head.
An item that may leave from the middle, or has returned there, says its place itself (`PositionedItem`).

Invariants:
  1. The items of a lane are in the order of (position, number); in the `deque` the number is 0.
  2. Since version 3 of the cluster, an item keeps its place for as long as it exists, also while it is away.
  3. No step for an item takes longer if the line is longer.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import TypeAlias

from msgspec import Struct, field

from raftcoord.machine.sorted_list import SortedList
from raftcoord.objects.queue.items import BareItem, Item, PositionedItem, priority_of

SortKey: TypeAlias = tuple[int, int]  # position, number


class _Lane(Struct, eq=False):
    """The items of one priority."""

    priority: int
    plain: deque[BareItem] = field(default_factory=deque)
    positioned: dict[SortKey, PositionedItem] = {}
    sort_keys: SortedList[SortKey] | tuple[()] = ()  # of those


class ReadyItems:
    """Items by priority, and within one in the order in which they came.

    Attributes:
        length: how many there are.
        heads: by priority: the position of the head of the `deque`; none before version 3 of the cluster.
    """

    __slots__ = ("_expiries", "_lanes", "heads", "length")

    def __init__(self) -> None:
        self._lanes = [_Lane(0)]  # the highest first; only that of priority 0 may be empty
        self._expiries: SortedList[tuple[int, int, SortKey]] | tuple[()] = ()  # time, priority
        self.length = 0
        self.heads: list[int] = []

    def __repr__(self) -> str:
        return f"<ReadyItems items={self.length} heads={self.heads}>"

    def __len__(self) -> int:
        return self.length

    def __iter__(self) -> Iterator[Item]:
        if self.is_plain:
            return iter(self._lanes[0].plain)
        return chain.from_iterable(map(self._iter_lane, self._lanes))

    def _iter_lane(self, lane: _Lane) -> Iterator[Item]:
        if not lane.positioned:
            return iter(lane.plain)
        return (
            item for _, item in self._merge_lane(lane, lane.plain, self.head(lane.priority), lane.sort_keys)
        )

    @staticmethod
    def _merge_lane(
        lane: _Lane, plain: Iterable[Item], first: int, sort_keys: Iterable[SortKey]
    ) -> Iterator[tuple[SortKey, Item]]:
        numbered = (((position, 0), item) for position, item in enumerate(plain, first))
        return heapq.merge(numbered, ((sort_key, lane.positioned[sort_key]) for sort_key in sort_keys))

    def stored(self) -> list[Item]:
        """Return the items for a snapshot: `extend` makes the same line of them."""
        items: list[Item] = []
        for lane in self._lanes:
            items += lane.plain
            items += map(lane.positioned.__getitem__, lane.sort_keys)
        return items

    @property
    def is_plain(self) -> bool:
        """Whether no item has a priority, or says its place."""
        return len(self._lanes) == 1 and not self._lanes[0].positioned

    @property
    def priority(self) -> int:
        """That of the first item."""
        return self._lanes[0].priority

    def head(self, priority: int) -> int:
        """Return the position of the head of a `deque`."""
        return self.heads[priority] if priority < len(self.heads) else 0

    def _move_head(self, priority: int, by: int) -> None:
        heads = self.heads
        if priority >= len(heads):
            heads += [0] * (priority + 1 - len(heads))
        heads[priority] += by

    def _lane(self, priority: int) -> _Lane:
        """Return the lane of a priority, for an item that is there or comes."""
        for index, lane in enumerate(self._lanes):
            if lane.priority < priority:
                self._lanes.insert(index, _Lane(priority))
            if lane.priority <= priority:
                break
        return self._lanes[index]

    # Items that come.

    def extend_plain(self, values: Sequence[bytes]) -> None:
        """Put plain values at the end."""
        self._lanes[-1].plain.extend(values)
        self.length += len(values)

    def extend(self, items: Iterable[Item]) -> None:
        """Put each item at the place that it says, or else at the end of its priority."""
        for item in items:
            lane = self._lane(priority_of(item))
            self.length += 1
            if not isinstance(item, PositionedItem):
                lane.plain.append(item)
                continue
            sort_key = item.position, item.number
            lane.positioned[sort_key] = item
            lane.sort_keys = lane.sort_keys or SortedList()
            lane.sort_keys.add(sort_key)
            if item.expires_ms:
                self._expiries = self._expiries or SortedList()
                self._expiries.add((item.expires_ms, lane.priority, sort_key))

    def last_position(self, priority: int) -> int:
        """Return the position for an item at the end of a priority; it needs a number above all others."""
        length = next((len(lane.plain) for lane in self._lanes if lane.priority == priority), 0)
        return self.head(priority) + length - 1

    def push_front(self, items: Sequence[BareItem]) -> None:
        """Put items at the heads of their priorities, where they return before version 3."""
        for item in reversed(items):
            self._lane(priority_of(item)).plain.appendleft(item)
        self.length += len(items)

    def undo_take(self, items: Sequence[BareItem]) -> None:
        """Put back the items without a priority that stood just before the head."""
        self._lanes[-1].plain.extendleft(reversed(items))
        self.length += len(items)
        self._move_head(0, -len(items))

    # Items that go.

    def take(self, count: int, *, has_positions: bool) -> tuple[list[Item], list[Item], int | None]:
        """Remove the first items; return them as they stood here, and as they are while they are away.

        With `has_places` they say their places then, unless the line is plain: then the third result is
        the position of the first.
        """
        lane = self._lanes[0]
        if lane.priority or lane.positioned:
            pairs = [self._take_first(has_positions) for _ in range(count)]
            return [queued for queued, _ in pairs], [taken for _, taken in pairs], None
        take, heads = lane.plain.popleft, self.heads
        items: list[Item] = [take()] if count == 1 else [take() for _ in range(count)]
        self.length -= count
        if not has_positions:
            return items, items, None
        if not heads:
            heads.append(0)
        heads[0] += count
        return items, items, heads[0] - count

    def _take_first(self, has_positions: bool) -> tuple[Item, Item]:
        lane = self._lanes[0]
        head = self.head(lane.priority)
        if lane.sort_keys and (not lane.plain or lane.sort_keys.first[0] < head):
            positioned = self._remove(lane, lane.sort_keys.first)
            return positioned, positioned
        item = lane.plain.popleft()
        self._on_removed(lane)
        if not has_positions:
            return item, item
        self._move_head(lane.priority, 1)
        return item, PositionedItem(head, 0, item)

    @property
    def expires_ms(self) -> int | None:
        """When the next item expires; None for never."""
        return self._expiries.first[0] if self._expiries else None

    def take_expired(self) -> PositionedItem:
        """Remove the item that expires first."""
        assert self._expiries
        _, priority, sort_key = self._expiries.first
        return self._remove(self._lane(priority), sort_key)

    def _remove(self, lane: _Lane, sort_key: SortKey) -> PositionedItem:
        assert lane.sort_keys
        item = lane.positioned.pop(sort_key)
        lane.sort_keys.discard(sort_key)
        if self._expiries and item.expires_ms:
            self._expiries.discard((item.expires_ms, lane.priority, sort_key))
        self._on_removed(lane)
        return item

    def _on_removed(self, lane: _Lane) -> None:
        self.length -= 1
        if lane.priority and not (lane.plain or lane.positioned):
            self._lanes.remove(lane)

    # Pages.

    def items_after(
        self, priority: int, sort_key: SortKey | None, count: int
    ) -> Iterator[tuple[int, SortKey, Item]]:
        """Yield so many items or more with their priorities and spots, from behind a spot of a priority."""
        for lane in self._lanes:
            if lane.priority > priority:
                continue
            head, start = self.head(lane.priority), 0
            sort_keys: Iterable[SortKey] = lane.sort_keys
            if sort_key is not None and lane.priority == priority:
                start = min(max(0, sort_key[0] + 1 - head), len(lane.plain))
                sort_keys = (
                    lane.sort_keys.values_from((sort_key[0], sort_key[1] + 1)) if lane.sort_keys else ()
                )
            for found_key, item in self._merge_lane(
                lane, _slice_deque(lane.plain, start, count), head + start, sort_keys
            ):
                yield lane.priority, found_key, item


def _slice_deque(items: deque[BareItem], start: int, count: int) -> list[BareItem]:
    """Return items from the middle of a line.

    To turn the line takes a tenth of the time that it takes to step over the items.
    """
    items.rotate(-start)
    try:
        return list(islice(items, min(count, len(items) - start)))
    finally:
        items.rotate(start)
