"""Time slicing: bounds the time that one kind of client work takes between two turns.

Work runs immediately while its time slice lasts. The rest waits in a fair queue (`server/fair_queue.py`), and
runs in one slice per iteration of the event loop, so that Raft messages and timers are handled in between.
Request intake, leader reads, follower reads and long polls each have their own backlog.

Invariants:
  1. A slice ends with the first job that exceeds `SLICE_MS`. Every slice runs at least one job.
  2. While any job is queued, `left_s` is not positive, so new work cannot overtake queued work.
  3. A job's time is added to its connection's `busy_s`.
  4. A job that raises is dropped, and the other jobs still run.
  5. A job neither adds to nor clears its own backlog.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Final, Protocol, TypeAlias

from raftcoord.server.fair_queue import FairQueue

SLICE_MS: Final = 5
_QUANTUM_S: Final = 0.0005  # a client's cheap jobs run back to back for this long


class Owner(Protocol):
    """The part of a `Connection` that a backlog uses."""

    principal: str
    busy_s: float

    def __hash__(self) -> int: ...

    @property
    def is_turn_full(self) -> bool: ...


Step: TypeAlias = Callable[[Any, Any], bool | None]  # returns True if it must be called again
_Job: TypeAlias = tuple[Step, Owner, Any]


class Backlog:
    """One kind of work: its time budget, and the jobs that exceeded it. The callers bound their number.

    Attributes:
        now: reads the replica's clock.
        left_s: the time left for work that runs immediately. Hot paths deduct their time themselves.
    """

    __slots__ = ("_handle", "_jobs", "_prepaid_s", "left_s", "now")

    def __init__(self, now: Callable[[], float]) -> None:
        self.now = now
        self.left_s = SLICE_MS / 1000
        self._jobs: FairQueue[_Job] = FairQueue()
        self._prepaid_s = 0.0  # in the current slice
        self._handle: asyncio.Handle | None = None

    def __repr__(self) -> str:
        return f"<Backlog left_s={self.left_s:.4f} {self._jobs!r}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no job is queued."""
        return self._handle is None

    def renew(self) -> None:
        """Start a new slice for immediate work, unless jobs are queued. Call at most once per turn."""
        if self._handle is None:
            self.left_s = SLICE_MS / 1000

    def run(self, step: Step, connection: Owner, argument: Any) -> None:
        """Call `step(connection, argument)` until it is done: now while the slice lasts, and then later."""
        if self.left_s > 0:
            now = self.now
            started_at = now()
            end_at = started_at + self.left_s
            while (has_more := step(connection, argument)) and now() < end_at:
                pass
            took_s = now() - started_at
            self.left_s -= took_s
            connection.busy_s += took_s
            if not has_more:
                return
        self.defer(step, connection, argument)

    def defer(self, step: Step, connection: Owner, argument: Any) -> None:
        """Like `run`, but start in a later slice."""
        self._jobs.add(connection.principal, connection, (step, connection, argument))
        if self._handle is None:
            self.left_s = 0.0
            self._handle = asyncio.get_running_loop().call_soon(self._run_slice)

    def prepay(self, seconds: float) -> None:
        """Charge the running queued job for work that it causes outside the backlog."""
        self._prepaid_s += seconds

    def clear(self) -> None:
        """Drop all queued jobs."""
        self._jobs = FairQueue()
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _run_slice(self) -> None:
        now, self._prepaid_s = self.now(), 0.0
        end_at = now + SLICE_MS / 1000
        try:
            while jobs := self._jobs.next_items():
                connection, started_at = jobs[0][1], now
                now = self._run_jobs(jobs, min(end_at, now + _QUANTUM_S))
                connection.busy_s += now - started_at
                self._jobs.charge(now - started_at)
                if now >= end_at or connection.is_turn_full:
                    break
        finally:
            if self._jobs.next_items():
                self._handle = asyncio.get_running_loop().call_soon(self._run_slice)
            else:
                self._handle, self.left_s = None, end_at - now

    def _run_jobs(self, jobs: deque[_Job], end_at: float) -> float:
        """Run one client's jobs until `end_at`, and return the time."""
        while True:
            step, connection, argument = job = jobs.popleft()
            if step(connection, argument):
                jobs.appendleft(job)
            now = self.now() + self._prepaid_s
            if not jobs or now >= end_at or connection.is_turn_full:
                return now
