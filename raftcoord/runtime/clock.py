"""Monotonic and wall clocks. Consensus and timeouts never depend on the wall clock."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

_TICKS_PER_S: Final = 100  # USER_HZ, the unit of /proc/stat

# On Linux and macOS, `time.monotonic`, and hence asyncio's timers, stop while the machine is suspended.
if sys.platform == "win32":
    _now = time.monotonic
elif sys.platform == "linux":
    _now = partial(time.clock_gettime, time.CLOCK_BOOTTIME)
else:
    _now = partial(time.clock_gettime, time.CLOCK_MONOTONIC)


def wall_clock_ms() -> int:
    """Return this machine's wall-clock time in Unix milliseconds."""
    return time.time_ns() // 1_000_000


class Clock(Protocol):
    """A monotonic clock, in seconds since an arbitrary origin."""

    def now(self) -> float: ...


class MonotonicClock:
    """The system's monotonic clock. It keeps counting during suspend, as other machines' clocks do."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<MonotonicClock>"

    # Called for every message, so avoid a Python-level wrapper.
    now = staticmethod(_now)


def cpu_clock_for(clock: Clock) -> Callable[[], float] | None:
    """Return this process's CPU clock, or None if `clock` is virtual and the two cannot be compared."""
    return time.process_time if isinstance(clock, MonotonicClock) else None


def idle_clock_for(clock: Clock) -> Callable[[], float] | None:
    """Return a clock that counts the idle time of the host's CPUs, or None if there is none.

    A virtual clock may supply its own, as the method `idle_s`.
    """
    if isinstance(clock, MonotonicClock):
        return _idle_s if sys.platform == "linux" else None
    return getattr(clock, "idle_s", None)


def _idle_s() -> float:
    try:
        with open("/proc/stat", "rb", buffering=0) as file:
            _, user, _, _, idle, iowait, *_ = file.read(256).split()
        if int(user):  # some sandboxes report only zeros
            return (int(idle) + int(iowait)) / _TICKS_PER_S
    except (OSError, ValueError):
        pass
    return _now()  # as if one CPU were always idle
