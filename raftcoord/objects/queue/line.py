"""The items of a queue that can be taken now, in their order. The rules are in `state.py`.

Each priority has a lane. Most items stand in its `deque`, where their positions follow from that of the head.
An item that may leave from the middle, or has returned there, says its place itself (`Placed`).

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

from raftcoord.machine.sorted_list import Run
from raftcoord.objects.queue.items import Item, Placed, Unplaced, priority_of

Spot: TypeAlias = tuple[int, int]  # position, number


class _Lane(Struct, eq=False):
    """The items of one priority."""

    priority: int
    plain: deque[Unplaced] = field(default_factory=deque)
    placed: dict[Spot, Placed] = {}
    spots: Run[Spot] | tuple[()] = ()  # of those


class Line:
    """Items by priority, and within one in the order in which they came.

    Attributes:
        length: how many there are.
        heads: by priority: the position of the head of the `deque`; none before version 3 of the cluster.
    """

    __slots__ = ("_expiries", "_lanes", "heads", "length")

    def __init__(self) -> None:
        self._lanes = [_Lane(0)]  # the highest first; only that of priority 0 may be empty
        self._expiries: Run[tuple[int, int, Spot]] | tuple[()] = ()  # time, priority
        self.length = 0
        self.heads: list[int] = []

    def __repr__(self) -> str:
        return f"<Line items={self.length} heads={self.heads}>"

    def __len__(self) -> int:
        return self.length

    def __iter__(self) -> Iterator[Item]:
        if self.is_plain:
            return iter(self._lanes[0].plain)
        return chain.from_iterable(map(self._in_order, self._lanes))

    def _in_order(self, lane: _Lane) -> Iterator[Item]:
        if not lane.placed:
            return iter(lane.plain)
        return (item for _, item in self._merged(lane, lane.plain, self.head(lane.priority), lane.spots))

    @staticmethod
    def _merged(
        lane: _Lane, plain: Iterable[Item], first: int, spots: Iterable[Spot]
    ) -> Iterator[tuple[Spot, Item]]:
        numbered = (((position, 0), item) for position, item in enumerate(plain, first))
        return heapq.merge(numbered, ((spot, lane.placed[spot]) for spot in spots))

    def stored(self) -> list[Item]:
        """Return the items for a snapshot: `extend` makes the same line of them."""
        items: list[Item] = []
        for lane in self._lanes:
            items += lane.plain
            items += map(lane.placed.__getitem__, lane.spots)
        return items

    @property
    def is_plain(self) -> bool:
        """Whether no item has a priority, or says its place."""
        return len(self._lanes) == 1 and not self._lanes[0].placed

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
        for place, lane in enumerate(self._lanes):
            if lane.priority < priority:
                self._lanes.insert(place, _Lane(priority))
            if lane.priority <= priority:
                break
        return self._lanes[place]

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
            if not isinstance(item, Placed):
                lane.plain.append(item)
                continue
            spot = item.position, item.number
            lane.placed[spot] = item
            lane.spots = lane.spots or Run()
            lane.spots.add(spot)
            if item.expires_ms:
                self._expiries = self._expiries or Run()
                self._expiries.add((item.expires_ms, lane.priority, spot))

    def last_position(self, priority: int) -> int:
        """Return the position for an item at the end of a priority; it needs a number above all others."""
        length = next((len(lane.plain) for lane in self._lanes if lane.priority == priority), 0)
        return self.head(priority) + length - 1

    def push_front(self, items: Sequence[Unplaced]) -> None:
        """Put items at the heads of their priorities, where they return before version 3."""
        for item in reversed(items):
            self._lane(priority_of(item)).plain.appendleft(item)
        self.length += len(items)

    def undo_take(self, items: Sequence[Unplaced]) -> None:
        """Put back the items without a priority that stood just before the head."""
        self._lanes[-1].plain.extendleft(reversed(items))
        self.length += len(items)
        self._move_head(0, -len(items))

    # Items that go.

    def take(self, count: int, *, has_places: bool) -> tuple[list[Item], list[Item], int | None]:
        """Remove the first items; return them as they stood here, and as they are while they are away.

        With `has_places` they say their places then, unless the line is plain: then the third result is
        the position of the first.
        """
        lane = self._lanes[0]
        if lane.priority or lane.placed:
            pairs = [self._take_first(has_places) for _ in range(count)]
            return [stood for stood, _ in pairs], [away for _, away in pairs], None
        take, heads = lane.plain.popleft, self.heads
        items: list[Item] = [take()] if count == 1 else [take() for _ in range(count)]
        self.length -= count
        if not has_places:
            return items, items, None
        if not heads:
            heads.append(0)
        heads[0] += count
        return items, items, heads[0] - count

    def _take_first(self, has_places: bool) -> tuple[Item, Item]:
        lane = self._lanes[0]
        head = self.head(lane.priority)
        if lane.spots and (not lane.plain or lane.spots.first[0] < head):
            placed = self._remove(lane, lane.spots.first)
            return placed, placed
        item = lane.plain.popleft()
        self._left(lane)
        if not has_places:
            return item, item
        self._move_head(lane.priority, 1)
        return item, Placed(head, 0, item)

    @property
    def expires_ms(self) -> int | None:
        """When the next item expires; None for never."""
        return self._expiries.first[0] if self._expiries else None

    def take_expired(self) -> Placed:
        """Remove the item that expires first."""
        assert self._expiries
        _, priority, spot = self._expiries.first
        return self._remove(self._lane(priority), spot)

    def _remove(self, lane: _Lane, spot: Spot) -> Placed:
        assert lane.spots
        item = lane.placed.pop(spot)
        lane.spots.discard(spot)
        if self._expiries and item.expires_ms:
            self._expiries.discard((item.expires_ms, lane.priority, spot))
        self._left(lane)
        return item

    def _left(self, lane: _Lane) -> None:
        self.length -= 1
        if lane.priority and not (lane.plain or lane.placed):
            self._lanes.remove(lane)

    # Pages.

    def behind(self, priority: int, spot: Spot | None, count: int) -> Iterator[tuple[int, Spot, Item]]:
        """Yield so many items or more with their priorities and spots, from behind a spot of a priority."""
        for lane in self._lanes:
            if lane.priority > priority:
                continue
            head, start = self.head(lane.priority), 0
            spots: Iterable[Spot] = lane.spots
            if spot is not None and lane.priority == priority:
                start = min(max(0, spot[0] + 1 - head), len(lane.plain))
                spots = lane.spots.values_from((spot[0], spot[1] + 1)) if lane.spots else ()
            for found, item in self._merged(lane, _part(lane.plain, start, count), head + start, spots):
                yield lane.priority, found, item


def _part(line: deque[Unplaced], start: int, count: int) -> list[Unplaced]:
    """Return items from the middle of a line.

    To turn the line takes a tenth of the time that it takes to step over the items.
    """
    line.rotate(-start)
    try:
        return list(islice(line, min(count, len(line) - start)))
    finally:
        line.rotate(start)
