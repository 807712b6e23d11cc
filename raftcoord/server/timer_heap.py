"""One timer for many deadlines that mostly move to a later time before they are due.

Renewing a deadline costs nothing here: the owner changes its item, and the heap reads it when the old time
comes. So each request costs one assignment, even with tens of thousands of sessions.

Invariants:
  1. An item is reported at or after its deadline, never before, and at most once per `add`.
  2. Deadlines only move later while an item is in the heap.
  3. What waits to be read counts: an item is reported only if the loop has read all that had arrived when its
     deadline had passed, and that has not moved the deadline. Else a process that was paused, or that waits
     for a slow disk, would take its own silence for that of its clients.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable
from typing import Final, Generic, TypeVar

from raftcoord.runtime import Clock

POLL_EVERY_S: Final = 1.0  # timers stand still while the machine is suspended
# Items that their owner has dropped are forgotten no later than this.
REVISIT_S: Final = 30.0

T = TypeVar("T")


class TimerHeap(Generic[T]):
    """A lazy heap of items with a deadline each.

    Args:
        deadline_of: the item's deadline in seconds of `clock`, or None to forget the item.
        on_due: takes the items whose deadline has passed; they are no longer in the heap.
    """

    __slots__ = ("_clock", "_count", "_deadline_of", "_due_at", "_heap", "_on_due", "_timer")

    def __init__(
        self,
        clock: Clock,
        deadline_of: Callable[[T], float | None],
        on_due: Callable[[list[T]], None],
    ) -> None:
        self._clock = clock
        self._deadline_of = deadline_of
        self._on_due = on_due
        self._heap: list[tuple[float, int, T]] = []
        self._count = 0
        self._timer: asyncio.TimerHandle | None = None
        self._due_at = 0.0

    def __repr__(self) -> str:
        return f"<TimerHeap items={len(self._heap)} timer={'on' if self._timer else 'off'}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether nothing can become due: what is still here was dropped by its owner."""
        return all(self._deadline_of(item) is None for _, _, item in self._heap)

    def add(self, item: T) -> None:
        """Watch an item until it is due or forgotten."""
        deadline = self._deadline_of(item)
        if deadline is None:
            return
        self._push(deadline, item)
        self._schedule()

    def clear(self) -> None:
        """Forget all items."""
        self._heap = []
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _push(self, deadline: float, item: T) -> None:
        self._count += 1  # breaks ties, so that items themselves are never compared
        revisit = min(deadline, self._clock.now() + REVISIT_S)
        heapq.heappush(self._heap, (revisit, self._count, item))

    def _schedule(self) -> None:
        if not self._heap:
            return
        due_at = self._heap[0][0]
        if self._timer is not None:
            if self._due_at <= due_at:
                return
            self._timer.cancel()
        self._arm(due_at)

    def _arm(self, due_at: float) -> None:
        now = self._clock.now()
        self._due_at = min(due_at, now + POLL_EVERY_S)
        delay_s = max(0.0, self._due_at - now)
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        now = self._clock.now()
        popped = []
        while self._heap and self._heap[0][0] <= now:
            popped.append(heapq.heappop(self._heap)[2])
        due = self._still_due(popped, now)
        if due:
            # Two iterations later, the loop has read what waits now: uvloop runs timers before it reads.
            loop = asyncio.get_running_loop()
            loop.call_soon(loop.call_soon, self._report, due, now, self._heap)
        self._schedule()

    def _still_due(self, items: list[T], now: float) -> list[T]:
        """Return those whose deadline is not after `now`; go on watching those with a later one."""
        due = []
        for item in items:
            deadline = self._deadline_of(item)
            if deadline is None:
                continue
            if deadline > now:
                self._push(deadline, item)
            else:
                due.append(item)
        return due

    def _report(self, items: list[T], checked_at: float, heap: list[tuple[float, int, T]]) -> None:
        if heap is self._heap:  # else all was cleared meanwhile
            due = self._still_due(items, checked_at)
            self._schedule()
            if due:
                self._on_due(due)
