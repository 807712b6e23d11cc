"""The ready items of a queue, in delivery order. The rules that change them are in `state.py`.

Each priority has a lane. Most items are in the lane's deque, where their positions follow from the position
of the head. An item that can expire in the middle of a lane, or was requeued there, carries its own position
(`PositionedItem`) and is kept in a sorted index.

Invariants:
  1. A lane is ordered by (position, number). Items in the deque have number 0.
  2. Since cluster version 3, an item keeps its position for life, even while it is claimed or on loan.
  3. The cost of adding or removing an item does not grow with the length of the queue, and a snapshot
     does not copy the items in one step.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import TypeAlias

from msgspec import Struct, field

from raftcoord.machine.frozen_list import Part
from raftcoord.machine.sorted_list import SortedList
from raftcoord.objects.queue.chunked_deque import ChunkedDeque
from raftcoord.objects.queue.items import BareItem, Item, PositionedItem, priority_of

SortKey: TypeAlias = tuple[int, int]  # position, number


class _Lane(Struct, eq=False):
    """The ready items with one priority."""

    priority: int
    plain: ChunkedDeque[BareItem] = field(default_factory=ChunkedDeque)
    positioned: SortedList[PositionedItem] | tuple[()] = ()  # an item starts with its unique sort key


class ReadyItems:
    """A priority queue that is FIFO within each priority.

    Attributes:
        length: the number of items.
        heads: the position of the head of each deque, indexed by priority. Empty before cluster version 3.
    """

    __slots__ = ("_expiries", "_lanes", "heads", "length")

    def __init__(self) -> None:
        self._lanes = [_Lane(0)]  # highest priority first; only lane 0 may be empty
        self._expiries: SortedList[tuple[int, int, PositionedItem]] | tuple[()] = ()  # expiry, priority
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
        return (item for _, item in self._merge_lane(lane.plain, self.head(lane.priority), lane.positioned))

    @staticmethod
    def _merge_lane(
        plain: Iterable[Item], first: int, positioned: Iterable[PositionedItem]
    ) -> Iterator[tuple[SortKey, Item]]:
        numbered = (((position, 0), item) for position, item in enumerate(plain, first))
        return heapq.merge(numbered, (((item.position, item.number), item) for item in positioned))

    def frozen(self) -> list[Part]:
        """Return the items for a snapshot, in an order from which `extend` rebuilds the same lanes."""
        parts: list[Part] = []
        for lane in self._lanes:
            parts += lane.plain.frozen()
            if lane.positioned:
                parts += lane.positioned.frozen()
        return parts

    @property
    def is_plain(self) -> bool:
        """Whether no item has a priority or an explicit position."""
        return len(self._lanes) == 1 and not self._lanes[0].positioned

    @property
    def priority(self) -> int:
        """The priority of the first item."""
        return self._lanes[0].priority

    def head(self, priority: int) -> int:
        """Return the position of the head of a priority's deque."""
        return self.heads[priority] if priority < len(self.heads) else 0

    def _move_head(self, priority: int, by: int) -> None:
        heads = self.heads
        if priority >= len(heads):
            heads += [0] * (priority + 1 - len(heads))
        heads[priority] += by

    def _lane(self, priority: int) -> _Lane:
        """Return the lane for a priority, creating it if necessary. The caller must not leave it empty."""
        for index, lane in enumerate(self._lanes):
            if lane.priority < priority:
                self._lanes.insert(index, _Lane(priority))
            if lane.priority <= priority:
                break
        return self._lanes[index]

    # Adding items.

    def extend_plain(self, values: Sequence[bytes]) -> None:
        """Append bare values at the tail of priority 0."""
        self._lanes[-1].plain.extend(values)
        self.length += len(values)

    def extend(self, items: Iterable[Item]) -> None:
        """Insert positioned items at their positions, and other items at the tail of their priority."""
        for item in items:
            lane = self._lane(priority_of(item))
            self.length += 1
            if not isinstance(item, PositionedItem):
                lane.plain.extend((item,))
                continue
            lane.positioned = lane.positioned or SortedList()
            lane.positioned.add(item)
            if item.expires_ms:
                self._expiries = self._expiries or SortedList()
                self._expiries.add((item.expires_ms, lane.priority, item))

    def last_position(self, priority: int) -> int:
        """Return the position for a positioned item at the tail. Its number must exceed all others."""
        length = next((lane.plain.length for lane in self._lanes if lane.priority == priority), 0)
        return self.head(priority) + length - 1

    def push_front(self, items: Sequence[BareItem]) -> None:
        """Prepend items to their lanes, which is how items are requeued before cluster version 3."""
        for item in reversed(items):
            self._lane(priority_of(item)).plain.prepend((item,))
        self.length += len(items)

    def undo_take(self, items: Sequence[BareItem]) -> None:
        """Put back items of priority 0 whose positions directly precede the head."""
        self._lanes[-1].plain.prepend(items)
        self.length += len(items)
        self._move_head(0, -len(items))

    # Removing items.

    def take(self, count: int, *, has_positions: bool) -> tuple[list[Item], list[Item], int | None]:
        """Remove the first `count` items.

        Returns:
            The items as they were stored, the items as a loan or claim keeps them, and a position or None.
            With `has_positions`, the second list has explicit positions, unless the queue is plain: then both
            lists are the same object, and the third element is the first item's position.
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
        if lane.positioned and (not lane.plain.length or lane.positioned.first.position < head):
            positioned = self._remove(lane, lane.positioned.first)
            return positioned, positioned
        item = lane.plain.popleft()
        self._on_removed(lane)
        if not has_positions:
            return item, item
        self._move_head(lane.priority, 1)
        return item, PositionedItem(head, 0, item)

    @property
    def expires_ms(self) -> int | None:
        """When the next item expires; None if no item has a TTL."""
        return self._expiries.first[0] if self._expiries else None

    def take_expired(self) -> PositionedItem:
        """Remove and return the item with the earliest expiry."""
        assert self._expiries
        _, priority, item = self._expiries.first
        return self._remove(self._lane(priority), item)

    def _remove(self, lane: _Lane, item: PositionedItem) -> PositionedItem:
        assert lane.positioned
        lane.positioned.discard(item)
        if self._expiries and item.expires_ms:
            self._expiries.discard((item.expires_ms, lane.priority, item))
        self._on_removed(lane)
        return item

    def _on_removed(self, lane: _Lane) -> None:
        self.length -= 1
        if lane.priority and not (lane.plain.length or lane.positioned):
            self._lanes.remove(lane)

    # Pagination.

    def items_after(
        self, priority: int, sort_key: SortKey | None, count: int
    ) -> Iterator[tuple[int, SortKey, Item]]:
        """Yield (priority, sort key, item) for the items after `sort_key` in the lane of `priority`.

        Lower priorities follow. Only the first `count` results are guaranteed to have no gaps.
        """
        for lane in self._lanes:
            if lane.priority > priority:
                continue
            head, start = self.head(lane.priority), 0
            positioned: Iterable[PositionedItem] = lane.positioned
            if sort_key is not None and lane.priority == priority:
                start = min(max(0, sort_key[0] + 1 - head), lane.plain.length)
                if lane.positioned:
                    positioned = lane.positioned.values_from((sort_key[0], sort_key[1] + 1))
            for found_key, item in self._merge_lane(lane.plain.slice(start, count), head + start, positioned):
                yield lane.priority, found_key, item
