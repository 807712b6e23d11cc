"""Runs the few periodic callbacks of a session from one event loop timer.

uvloop acquires the GIL twice per timer: to fire it and to close it. If other threads hold the GIL for long,
every timer is overdue in every loop iteration, and each acquisition delays the next keepalive.

Invariants:
  1. One loop timer is armed while any callback is scheduled, and none otherwise.
  2. All callbacks that are due run together, in deadline order.
"""

import asyncio
from collections.abc import Callable


class Scheduled:
    """A callback of a `SharedTimer`."""

    __slots__ = ("_timer", "callback")

    def __init__(self, timer: SharedTimer, callback: Callable[[], None]) -> None:
        self._timer = timer
        self.callback = callback

    def __repr__(self) -> str:
        return f"<Scheduled {self.callback!r}>"

    def cancel(self) -> None:
        self._timer.cancel(self)


class SharedTimer:
    """Schedules callbacks on the running event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._deadlines: dict[Scheduled, float] = {}
        self._handle: asyncio.TimerHandle | None = None
        self._armed_for: float | None = None
        self._is_firing = False

    def __repr__(self) -> str:
        return f"<SharedTimer {list(self._deadlines)}>"

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> Scheduled:
        scheduled = Scheduled(self, callback)
        self._deadlines[scheduled] = self._loop.time() + delay_s
        self._arm()
        return scheduled

    def cancel(self, scheduled: Scheduled) -> None:
        self._deadlines.pop(scheduled, None)
        self._arm()

    def _arm(self) -> None:
        if self._is_firing or (first := min(self._deadlines.values(), default=None)) == self._armed_for:
            return
        if self._handle is not None:
            self._handle.cancel()
        self._armed_for = first
        self._handle = None if first is None else self._loop.call_at(first, self._fire, first)

    def _fire(self, deadline: float) -> None:
        now = max(deadline, self._loop.time())  # a loop may fire slightly early
        self._handle = self._armed_for = None
        self._is_firing = True
        try:
            for scheduled in sorted(self._deadlines, key=self._deadlines.__getitem__):
                if scheduled in self._deadlines and self._deadlines[scheduled] <= now:
                    del self._deadlines[scheduled]
                    scheduled.callback()
        finally:
            self._is_firing = False
            self._arm()
