"""A lazy timer heap for many deadlines that are usually extended before they expire.

Extending a deadline does not touch the heap: the owner updates its item, and the heap reads the new deadline
when the old time comes up. A request thus costs one assignment, even with tens of thousands of sessions.

Invariants:
  1. An item is reported at or after its deadline, and at most once per `add` unless `on_due` raises.
  2. While an item is in the heap, its deadline only moves later.
  3. Pending input counts: an item is reported only if its deadline still stands after the event loop has read
     everything that had arrived by then. Otherwise a replica that was paused, or stalled on a slow disk,
     would mistake its own silence for its clients'.
  4. An exception loses no item: the items that were being handled are checked again after a backoff.
"""

import asyncio
import heapq
from collections.abc import Callable
from typing import Final, Generic, TypeVar

from raftcoord.runtime import Clock
from raftcoord.runtime.tasks import RestartBackoff, report_unexpected

POLL_EVERY_S: Final = 1.0  # event loop timers stop while the host is suspended
# Items that their owner has dropped leave the heap within this time.
REVISIT_S: Final = 30.0

T = TypeVar("T")


class TimerHeap(Generic[T]):
    """Tracks the deadlines of many items with one event loop timer.

    Args:
        deadline_of: returns an item's deadline in seconds on `clock`, or None to drop the item.
        on_due: called with the expired items, which have been removed from the heap.
    """

    __slots__ = ("_backoff", "_clock", "_count", "_deadline_of", "_due_at", "_heap", "_on_due", "_timer")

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
        self._backoff = RestartBackoff()

    def __repr__(self) -> str:
        return f"<TimerHeap items={len(self._heap)} timer={'on' if self._timer else 'off'}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether nothing can expire, because all remaining items were dropped by their owners."""
        return all(self._deadline_of(item) is None for _, _, item in self._heap)

    def add(self, item: T) -> None:
        """Track an item until it expires or is dropped."""
        deadline = self._deadline_of(item)
        if deadline is None:
            return
        self._push(deadline, item)
        self._schedule()

    def clear(self) -> None:
        """Drop all items and cancel the timer."""
        self._heap = []
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _push(self, deadline: float, item: T) -> None:
        self._count += 1  # tie-breaker, so that items are never compared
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
        try:
            if due := self._still_due(popped, now):
                # uvloop runs timers before I/O, so wait two iterations for pending input (invariant 3).
                loop = asyncio.get_running_loop()
                loop.call_soon(loop.call_soon, self._report, due, now, self._heap)
            self._schedule()
        except Exception as error:
            self._retry(popped, error)

    def _still_due(self, items: list[T], now: float) -> list[T]:
        """Return the items that are due at `now`, and put those with a later deadline back on the heap."""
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
        if heap is not self._heap:  # `clear` was called in the meantime
            return
        try:
            due = self._still_due(items, checked_at)
            self._schedule()
            if due:
                self._on_due(due)
        except Exception as error:
            self._retry(items, error)

    def _retry(self, items: list[T], error: Exception) -> None:
        """Put back the items that an exception has interrupted (invariant 4), each of them once."""
        report_unexpected(error, "TimerHeap")
        interrupted = set(map(id, items))
        self._heap[:] = [entry for entry in self._heap if id(entry[2]) not in interrupted]
        heapq.heapify(self._heap)
        retry_at = self._clock.now() + self._backoff.next_s()
        for item in items:
            self._push(retry_at, item)
        self._schedule()
