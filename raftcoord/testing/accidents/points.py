"""Injection points: the places in a worker's code at which the systematic search injects a fault.

The search records a fault-free run, then repeats it once per point and fault kind. A worker passes a point
before and after each client call (see `calls.py`), after each table access, when it sleeps, and before it
calls a mock. The code between two points is atomic, so no fault splits a statement on a list or SQLite file.

Invariants:
  1. Points are numbered in order of first appearance. A run equals the fault-free run until its fault is
     injected, so the seed and the number identify a point without the recording.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Callable, Sequence
from types import FrameType
from typing import Any, Final
from unittest import mock

from raftcoord.testing.world.process import Process
from raftcoord.testing.world.threads import current_gate, pause

SYSTEMATIC_KINDS: Final = ("kill", "pause")
POINTS_MAX: Final = 50  # the search skips later points, and the summary counts them as not reached
NO_FAULT: Final = "none"

PointCallback = Callable[[Process, str], None]

_callbacks: list[PointCallback] = []


class InjectionPoints:
    """The points that one run has passed.

    Args:
        fault: the systematic fault to inject, such as "kill@3".

    Attributes:
        seen: the number of each point, by description.
        reached: the points at which a fault was injected.
        candidates: the systematic faults that the search should try.
    """

    def __init__(self, fault: str) -> None:
        self._fault = fault
        self.seen: dict[str, int] = {}
        self.reached: list[str] = []
        self.candidates: list[str] = []

    def visit(self, point: str, kinds: Sequence[str]) -> str | None:
        """Record a point at which `kinds` are allowed; return the fault kind to inject now, if any."""
        if point in self.seen:
            return None
        self.seen[point] = number = len(self.seen) + 1
        faults = {f"{kind}@{number}": kind for kind in SYSTEMATIC_KINDS if kind in kinds}
        if number <= POINTS_MAX:
            self.candidates += faults
        return faults.get(self._fault)


def block_if_paused_or_killed(process: Process) -> None:
    """Block the calling thread if its process was just paused or killed.

    A simulated event loop stops on its own after the current step, but a thread runs until it waits.
    """
    if current_gate() is not None and (process.is_paused or not process.is_alive):
        pause(0)


def watch_application(on_point: PointCallback) -> None:
    """Call `on_point(process, description)` before each sleep and mock call. It may pause or kill."""
    _callbacks[:] = [on_point]


def install() -> None:
    """Patch sleeps and mocks permanently. Call this before the application can import `sleep` by name."""
    setattr(time, "sleep", _with_point(time.sleep, "the sleep"))  # noqa: B010
    setattr(mock.CallableMixin, "__call__", _with_point(mock.CallableMixin.__call__, "the mock call"))  # noqa: B010
    sleep = asyncio.sleep

    async def watched_sleep(delay: float, result: Any = None) -> Any:
        _pass_point("the sleep", sys._getframe(1))
        return await sleep(delay, result)

    setattr(asyncio, "sleep", watched_sleep)  # noqa: B010


def _with_point(function: Callable[..., Any], what: str) -> Callable[..., Any]:
    def watched(*args: Any, **kwargs: Any) -> Any:
        _pass_point(what, sys._getframe(1))
        return function(*args, **kwargs)

    return watched


def _pass_point(what: str, caller: FrameType) -> None:
    gate = current_gate()
    if gate is None or caller.f_globals.get("__name__", "").startswith("raftcoord."):
        return
    place = f"{os.path.basename(caller.f_code.co_filename)}:{caller.f_lineno}"
    for on_point in _callbacks:
        on_point(gate.process, f"before {what} at {place}")
    block_if_paused_or_killed(gate.process)
