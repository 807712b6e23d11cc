"""Injection points: the places in a worker's code at which the systematic search injects a fault.

The search records a fault-free run, then repeats it once per point and fault kind. A worker passes a point
before and after each client call (see `calls.py`), before and after each SQLite commit (see `sqlite.py`),
after each table access, when it sleeps, and before it calls a mock. Code between two points is atomic.

Invariants:
  1. Points are numbered in order of first appearance. A run equals the fault-free run until its fault is
     injected, so the seed and the number identify a point without the recording.
  2. SQLite commits are numbered separately, and have their own limit on the number of points.
"""

import asyncio
import os
import sys
import time
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from types import FrameType
from typing import Any, Final
from unittest import mock

from raftcoord.testing.world.process import Process
from raftcoord.testing.world.threads import current_gate, pause

SYSTEMATIC_KINDS: Final = ("kill", "pause")
POINTS_MAX: Final = 50  # the search skips later points, and the summary counts them as not reached
NO_FAULT: Final = "none"
COMMIT: Final = "the SQLite commit"
COMMITS_FROM: Final = 1000  # `POINTS_MAX` applies separately to the points above this number

PointCallback = Callable[[Process, str], None]
TraceCallback = Callable[[str, str], None]

_callbacks: list[tuple[PointCallback, TraceCallback]] = []
is_evaluating_until: Final = ContextVar("is_evaluating_until", default=False)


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
        self._counts = {False: 0, True: 0}  # by whether the point is a commit
        self.seen: dict[str, int] = {}
        self.reached: list[str] = []
        self.candidates: list[str] = []

    def visit(self, point: str, kinds: Sequence[str]) -> str | None:
        """Record a point at which `kinds` are allowed; return the fault kind to inject now, if any."""
        if point in self.seen:
            return None
        is_commit = COMMIT in point
        self._counts[is_commit] = count = self._counts[is_commit] + 1
        self.seen[point] = number = count + COMMITS_FROM * is_commit
        faults = {f"{kind}@{number}": kind for kind in SYSTEMATIC_KINDS if kind in kinds}
        if count <= POINTS_MAX:
            self.candidates += faults
        return faults.get(self._fault)


def block_if_paused_or_killed(process: Process) -> None:
    """Block the calling thread if its process was just paused or killed.

    A simulated event loop stops on its own after the current step, but a thread runs until it waits.
    """
    if current_gate() is not None and (process.is_paused or not process.is_alive):
        pause(0)


def watch_application(on_point: PointCallback, log_event: TraceCallback) -> None:
    """Call `on_point(process, description)` at each sleep, mock call and commit. It may pause or kill."""
    _callbacks[:] = [(on_point, log_event)]


def install() -> None:
    """Patch sleeps and mocks permanently. Call this before the application can import `sleep` by name."""
    setattr(time, "sleep", _with_point(time.sleep, "the sleep"))  # noqa: B010
    setattr(mock.CallableMixin, "__call__", _with_point(mock.CallableMixin.__call__, "the mock call"))  # noqa: B010
    sleep = asyncio.sleep

    async def watched_sleep(delay: float, result: Any = None) -> Any:
        _pass_call("the sleep", sys._getframe(1))
        return await sleep(delay, result)

    setattr(asyncio, "sleep", watched_sleep)  # noqa: B010


def _with_point(function: Callable[..., Any], what: str) -> Callable[..., Any]:
    def watched(*args: Any, **kwargs: Any) -> Any:
        _pass_call(what, sys._getframe(1))
        return function(*args, **kwargs)

    return watched


def _pass_call(what: str, caller: FrameType) -> None:
    if not caller.f_globals.get("__name__", "").startswith("raftcoord."):
        pass_point(f"before {what} at {os.path.basename(caller.f_code.co_filename)}:{caller.f_lineno}")


def pass_point(point: str, trace_line: str = "") -> None:
    """Pass an injection point in application code, where the calling thread may be paused or killed."""
    gate = current_gate()
    if gate is None:
        return
    for on_point, log_event in _callbacks:
        if trace_line and not is_evaluating_until.get():
            log_event(gate.process.name, trace_line)
        on_point(gate.process, point)
    block_if_paused_or_killed(gate.process)
