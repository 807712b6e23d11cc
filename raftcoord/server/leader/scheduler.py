"""The scheduler: the leader proposes the runs of schedules when they are due.

Only this module evaluates a schedule's cron expression against the wall clock and time zone, and it puts the
outcome in the log. So replicas with different clocks or time zone data still have the same state.

Invariants:
  1. No run is proposed before it is due, or while its queue or the store accepts no items.
  2. At most one operation is in flight, and each step is short, because it blocks the event loop.
  3. All times come from the agreed wall clock (`agreed_clock.py`).
  4. A schedule that is ahead of the wall clock is reset, so a clock that was briefly wrong does not stall it.
     The state machine then skips the runs that have already fired, and the other runs fire.
  5. An exception loses no run. If it comes from planning one schedule, it delays no other schedule.
"""

import asyncio
import heapq
import logging
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from raftcoord.machine import Machine
from raftcoord.objects.schedule.operations import (
    AHEAD_MS_MAX,
    ALL,
    ITEMS_MAX,
    LATE_MS,
    NONE,
    TURNS_MAX,
    TakeTurns,
    Turn,
)
from raftcoord.protocol import cron
from raftcoord.protocol.errors import Code
from raftcoord.protocol.permissions import path_of
from raftcoord.protocol.requests import Command
from raftcoord.runtime import Clock
from raftcoord.runtime.redaction import describe_error
from raftcoord.runtime.tasks import RestartBackoff, report_unexpected
from raftcoord.server.health.agreed_clock import SKEW_LIMIT_MS
from raftcoord.server.proposals.batcher import Batcher

logger = logging.getLogger(__name__)

POLL_EVERY_S: Final = 1.0  # the agreed clock may step during a long wait, and runs are then up to this late
_IDLE_POLL_EVERY_S: Final = 10.0  # without a planned run, a poll only renews `_offset_s`
_STEP_S: Final = 0.005
_TURN_BYTES_MAX: Final = 256 * 1024  # total size of the items in one operation
_RETRY_MS: Final = 1000  # after a refused run
_APPLY_RUN_S: Final = 50e-6  # an estimate
_DENIED_RETRY_MS: Final = 30_000
_STALE_ENTRIES_SLACK: Final = 1000  # outdated heap entries tolerated before compaction


class Lateness(NamedTuple):
    """How far schedules are behind.

    Attributes:
        blocked: the number of schedules that are due but cannot enqueue their item.
        late_s: how long the most overdue schedule has been due; 0 if none is.
    """

    blocked: int
    late_s: float


class ScheduleHeap:
    """A priority queue that holds one time per schedule name, with lazy deletion."""

    __slots__ = ("_heap", "_times")

    def __init__(self) -> None:
        self._times: dict[bytes, int] = {}
        self._heap: list[tuple[int, bytes]] = []  # includes outdated entries

    def __repr__(self) -> str:
        return f"<ScheduleHeap schedules={len(self._times)} next={self.next_ms()}>"

    def __len__(self) -> int:
        return len(self._times)

    def __contains__(self, name: bytes) -> bool:
        return name in self._times

    def set(self, name: bytes, time_ms: int) -> None:
        """Set a schedule's time, replacing any previous one."""
        if self._times.get(name) != time_ms:
            self._times[name] = time_ms
            heapq.heappush(self._heap, (time_ms, name))
            if len(self._heap) > 2 * len(self._times) + _STALE_ENTRIES_SLACK:
                self._heap = [(time_ms, name) for name, time_ms in self._times.items()]
                heapq.heapify(self._heap)

    def discard(self, name: bytes) -> None:
        """Remove a schedule if it is present."""
        self._times.pop(name, None)

    def next_ms(self) -> int | None:
        """Return the earliest time, or None if the heap is empty."""
        heap = self._heap
        while heap and self._times.get(heap[0][1]) != heap[0][0]:
            heapq.heappop(heap)
        return heap[0][0] if heap else None

    def pop_due(self, now_ms: int) -> bytes | None:
        """Remove and return the earliest schedule if it is due; otherwise return None."""
        next_ms = self.next_ms()
        if next_ms is None or next_ms > now_ms:
            return None
        _, name = heapq.heappop(self._heap)
        del self._times[name]
        return name


class Scheduler:
    """Keeps one timer for the next scheduled run.

    Args:
        wall_clock_ms: returns the agreed wall-clock time.
    """

    __slots__ = (
        "_backoff",
        "_batcher",
        "_clock",
        "_late",
        "_machine",
        "_offset_s",
        "_term_marker",
        "_timer",
        "_unplanned",
        "_unreadable",
        "_upcoming",
        "_wall_clock_ms",
        "busy_s_by_token",
    )

    def __init__(
        self,
        *,
        machine: Machine,
        batcher: Batcher,
        clock: Clock,
        wall_clock_ms: Callable[[], int],
    ) -> None:
        self._machine = machine
        self._batcher = batcher
        self._clock = clock
        self._wall_clock_ms = wall_clock_ms
        self._upcoming = ScheduleHeap()
        self._unplanned = deque[bytes]()  # schedules whose next run is not computed yet
        self._late = ScheduleHeap()  # blocked schedules, by the time at which they became due
        self._term_marker: object | None = None  # identifies the current term; None on a follower
        self._timer: asyncio.TimerHandle | None = None  # None while an operation is in flight
        self._offset_s = 0.0  # wall clock minus monotonic clock
        self._unreadable = set[bytes]()
        self._backoff = RestartBackoff()
        self.busy_s_by_token = defaultdict[str, float](float)  # the frontend collects and clears it

    def __repr__(self) -> str:
        return (
            f"<Scheduler leading={self._term_marker is not None} unplanned={len(self._unplanned)} "
            f"{self._upcoming!r}>"
        )

    @property
    def lateness(self) -> Lateness | None:
        """How far schedules are behind; None if this replica is not the leader."""
        if self._term_marker is None:
            return None
        now_ms = self._estimate_ms()
        since_ms = min(filter(None, (self._late.next_ms(), self._upcoming.next_ms())), default=now_ms)
        return Lateness(len(self._late), max(0, now_ms - since_ms) / 1000)

    @property
    def is_at_rest(self) -> bool:
        """Whether the scheduler is stopped or only waiting for its timer."""
        return self._term_marker is None or (self._timer is not None and not self._unplanned)

    def is_unreadable(self, name: bytes) -> bool:
        """Whether this leader cannot parse a schedule, for example because it lacks the time zone."""
        return name in self._unreadable

    def on_schedules_changed(self, planned: Iterable[bytes]) -> None:
        """On the leader, plan the changed schedules again."""
        if self._term_marker is None:
            return
        ahead_ms = self._estimate_ms() + SKEW_LIMIT_MS
        for name in planned:
            schedule = self._machine.schedules.table.get(name)
            if schedule is None or not schedule.is_active:
                self._discard(name)
            elif (
                ahead_ms < schedule.last_ms < schedule.next_ms
            ):  # the clock was set back while it was inactive
                self._unplanned.append(name)
            elif schedule.next_ms:
                self._upcoming.set(name, schedule.next_ms)
            else:
                self._unplanned.append(name)
        if self._timer is not None:
            self._arm_timer()

    def promote(self) -> None:
        """Plan all schedules again: the previous leader may have had a different clock or time zone data."""
        self._term_marker = object()
        self._offset_s = self._wall_clock_ms() / 1000 - self._clock.now()
        self._unplanned = deque(self._machine.schedules.table)
        self._arm_timer()

    def demote(self) -> None:
        """Stop the timer and drop all plans."""
        self._term_marker = None
        self._upcoming, self._late = ScheduleHeap(), ScheduleHeap()
        self._unplanned.clear()
        self._unreadable.clear()
        self._stop_timer()

    # --- timer

    def _estimate_ms(self) -> int:
        """Return the wall-clock time, extrapolated from the last timer."""
        return round((self._offset_s + self._clock.now()) * 1000)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _arm_timer(self) -> None:
        """Set the timer for the next unplanned or due schedule."""
        self._stop_timer()
        next_ms = 0 if self._unplanned else self._upcoming.next_ms()
        if next_ms is None:
            delay_s = _IDLE_POLL_EVERY_S
        else:
            delay_s = min(max((next_ms - self._wall_clock_ms()) / 1000, 0.001), POLL_EVERY_S)
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        try:
            self._step()
        except Exception as error:
            self._restart(error)

    def _restart(self, error: Exception) -> None:
        """Plan all schedules again after a backoff. The state machine rejects a duplicate run."""
        report_unexpected(error, "Scheduler")
        self._unplanned = deque(self._machine.schedules.table)
        self._stop_timer()
        self._timer = asyncio.get_running_loop().call_later(self._backoff.next_s(), self._on_timer)

    def _step(self) -> None:
        now_ms, started_at = self._wall_clock_ms(), self._clock.now()
        before_s, self._offset_s = self._offset_s, now_ms / 1000 - started_at
        if self._offset_s < before_s - SKEW_LIMIT_MS / 1000:
            logger.warning("clock_set_back by_s=%d: some schedules may be reset", before_s - self._offset_s)
            self._unplanned = deque(self._machine.schedules.table)
        runs: list[Turn] = []
        size_bytes = 0
        while (
            len(runs) < TURNS_MAX
            and size_bytes < _TURN_BYTES_MAX
            and self._clock.now() - started_at < _STEP_S
        ):
            name = self._unplanned.popleft() if self._unplanned else self._upcoming.pop_due(now_ms)
            if name is None:
                break
            schedule = self._machine.schedules.table.get(name)
            if schedule is None or not schedule.is_active:
                self._discard(name)
                continue
            run = self._plan_and_charge(schedule, now_ms)
            if isinstance(run, int):
                self._postpone(schedule, run, now_ms)
            else:
                runs.append(run)
                size_bytes += len(run.due_ms) * len(schedule.definition.item or b"")
        if not runs or not self._propose(runs, now_ms):
            self._arm_timer()

    def _discard(self, name: bytes) -> None:
        self._upcoming.discard(name)
        self._late.discard(name)
        self._unreadable.discard(name)

    def _postpone(self, schedule: Any, until_ms: int, now_ms: int) -> None:
        """Retry a schedule at `until_ms`, and mark it as late if it is already due."""
        name, next_ms = schedule.name, schedule.next_ms
        self._upcoming.set(name, until_ms)
        if next_ms > now_ms:
            self._late.discard(name)
        elif next_ms or name not in self._late:  # no next run: this host cannot parse its times
            self._late.set(name, next_ms or now_ms)

    def _propose(self, runs: list[Turn], now_ms: int) -> bool:
        term_marker = self._term_marker

        def on_applied(sequence: int, code: int, payload: Any) -> None:
            if self._term_marker is not term_marker:
                return
            try:
                self._on_applied(runs, [code] * len(runs) if code else payload, now_ms)
            except Exception as error:
                self._restart(error)

        epoch_ms = max(0, now_ms - self._batcher.now_ms())
        command: Command[Any] = Command(0, 0, 0, TakeTurns(runs, now_ms, epoch_ms))
        return self._batcher.submit(on_applied, command, bounded=False)

    def _on_applied(self, runs: list[Turn], error_codes: list[int], now_ms: int) -> None:
        for run, error_code in zip(runs, error_codes, strict=True):
            schedule = self._machine.schedules.table.get(run.name)
            if not error_code:
                self._late.discard(run.name)
            elif schedule is not None:
                self._postpone(schedule, now_ms + _retry_delay_ms(error_code), now_ms)
        self._arm_timer()

    def _plan_and_charge(self, schedule: Any, now_ms: int) -> Turn | int:
        """Call `_plan_run`, and charge the schedule's token for planning and applying the run."""
        started_at, token = self._clock.now(), schedule.owner
        run = self._plan_run(schedule, now_ms)
        if token is None:
            token = self._machine.token_of(next(iter(schedule.waiters.values())).session)
        apply_s = 0.0 if isinstance(run, int) else _APPLY_RUN_S
        self.busy_s_by_token[token] += self._clock.now() - started_at + apply_s
        return run

    def _plan_run(self, schedule: Any, now_ms: int) -> Turn | int:
        """Return the run to propose for a schedule, or the time at which to check it again."""
        has_failed = schedule.name in self._unreadable
        self._unreadable.discard(schedule.name)
        try:
            times = cron.parse_schedule(schedule.definition.times)
            last_ms, next_ms = schedule.last_ms, schedule.next_ms
            if (start_ms := _restart_ms(schedule, times, now_ms)) is not None:
                return _make_run(schedule, [], start_ms, times.next_ms(start_ms))
            due_ms = times.next_ms(last_ms)
            if due_ms > now_ms:
                return due_ms if due_ms == next_ms else _make_run(schedule, [], last_ms, due_ms)
            return self._plan_due_run(schedule, times, due_ms, now_ms)
        except ValueError as error:  # for example, a time zone that this host does not know
            problem = str(error)
        except Exception as error:
            if not has_failed:  # count it once, or one client's schedule could keep the replica degraded
                report_unexpected(error, "Scheduler")
                self._unreadable.add(schedule.name)
                return now_ms + _RETRY_MS
            problem = describe_error(error)
        name = path_of(schedule.name) or schedule.name.hex()
        logger.error("schedule_unreadable name=%r error=%s", name, problem)
        self._unreadable.add(schedule.name)
        return now_ms + _DENIED_RETRY_MS

    def _plan_due_run(self, schedule: Any, times: Any, due_ms: int, now_ms: int) -> Turn | int:
        schedules, definition = self._machine.schedules, schedule.definition
        missed, item = definition.missed, definition.item
        if missed == ALL:
            due, skipped, next_ms = [due_ms], 0, times.next_ms(due_ms)
            items_max = max(1, min(ITEMS_MAX, _TURN_BYTES_MAX // max(1, len(item or b""))))
            while len(due) < items_max and next_ms <= now_ms:
                due.append(next_ms)
                next_ms = times.next_ms(next_ms)
        else:
            newest_ms, next_ms, skipped = times.newest_ms(due_ms, now_ms)
            due = [newest_ms]
            if missed == NONE and newest_ms <= now_ms - LATE_MS:
                return _make_run(schedule, [], newest_ms, next_ms, skipped + 1)
        obstacle = schedules.blocking_code(schedule, len(due))
        if obstacle and len(due) > 1:
            next_ms = due[1]
            del due[1:]
            obstacle = schedules.blocking_code(schedule, 1)
        if obstacle:
            return now_ms + _retry_delay_ms(obstacle)
        return _make_run(schedule, due, due[-1], next_ms, skipped)


def _restart_ms(schedule: Any, times: Any, now_ms: int) -> int | None:
    """Return where to start a schedule that is new or ahead of the clock (invariant 4); otherwise None."""
    if not schedule.last_ms:
        return now_ms
    ahead_ms = schedule.last_ms - now_ms
    if ahead_ms <= SKEW_LIMIT_MS:
        return None
    # A stored marker means that clients enqueued runs too, so the record of fired runs is incomplete.
    fired_ms = None if schedule.has_marker else schedule.fired_until_ms(now_ms)
    if fired_ms is None or fired_ms >= schedule.last_ms:  # no run is known to have been skipped
        return now_ms if ahead_ms > AHEAD_MS_MAX else None
    skipped_ms: int = times.next_ms(fired_ms)
    if skipped_ms > now_ms:
        return now_ms
    # Runs became due while the clock was ahead. The jump counted them as missed, so offer only the last one.
    newest_ms: int = times.newest_ms(skipped_ms, now_ms)[0]
    return newest_ms - 1


def _retry_delay_ms(error_code: int) -> int:
    return _DENIED_RETRY_MS if error_code == Code.DENIED else _RETRY_MS


def _make_run(schedule: Any, due: list[int], last_ms: int, next_ms: int, missed: int = 0) -> Turn:
    return Turn(schedule.name, schedule.definition.times, schedule.last_ms, due, last_ms, next_ms, missed)
