"""Punctuality checker: compares scheduled runs and delayed items with the true time of the simulated world.

It applies to scenarios in which most wall clocks agree (`Settings.wall_clock_error_ms`). The time that they
show counts as the true time, so setting them all moves it in either direction.

Checked invariants:
  1. No scheduled run is enqueued before its time, and no reminder becomes ready before its delay has passed.
     A run that was due when it was proposed is not early, even if the clocks are set back before it commits.
  2. No run is enqueued twice.
  3. Once faults have healed, no run and no delayed item is overdue by more than `LATE_MS`, however long the
     cluster was idle or down before.
  4. Every run that becomes due after that has an item, wherever the clocks have been meanwhile.
"""

from collections.abc import Callable
from typing import Any, Final

from raftcoord.machine import Machine
from raftcoord.objects.queue.replica.items import value_of
from raftcoord.protocol.cron import parse_schedule
from raftcoord.protocol.values import pack_name, unpack_value
from raftcoord.testing.world.violation import Violation
from simulator.kinds.election import START_TIME_S
from simulator.kinds.queue_model import Queues
from simulator.kinds.queue_records import Item, Queue
from simulator.kinds.schedule import DUE, REMINDERS, Schedules
from simulator.model.store import Model
from simulator.scenarios.scenario import Settings

LATE_MS: Final = 500
_DELAY_EARLY_MS: Final = 50  # the age of clock reports; skew between the replicas must add nothing


class PunctualityChecker:
    """Checks the items that replicas enqueue, and what the reference model still has pending.

    Args:
        true_time_s: returns the true time, in seconds since the world began.
    """

    def __init__(self, model: Model, settings: Settings, true_time_s: Callable[[], float]) -> None:
        self._model, self._true_time_s = model, true_time_s
        self._error_ms = settings.wall_clock_error_ms or 0
        self._delays_may_be_late = settings.delays_may_be_late
        self._due_by_ms: dict[Item, int] = {}  # by delayed item: the time of its commit plus its delay
        self._runs = set[tuple[str, int]]()  # every run that was enqueued: schedule, due time
        self._healed_ms: int | None = None
        self._log_end = 0, 0  # the latest leader's term and last index
        self._proposed_ms: dict[int, int] = {}  # by log index

    @classmethod
    def for_settings(
        cls, model: Model, settings: Settings, true_time_s: Callable[[], float]
    ) -> PunctualityChecker | None:
        """Return a checker, or None if the scenario's clocks allow no check."""
        return None if settings.wall_clock_error_ms is None else cls(model, settings, true_time_s)

    def __repr__(self) -> str:
        return f"<PunctualityChecker delayed={len(self._due_by_ms)} runs={len(self._runs)}>"

    def on_leader_log(self, term: int, last_index: int) -> None:
        """Record the time of the entries that a leader has appended since the last call."""
        known_term, known_index = self._log_end
        if term == known_term:
            self._proposed_ms |= dict.fromkeys(range(known_index + 1, last_index + 1), self._now_ms())
        self._log_end = max(self._log_end, (term, last_index))

    def on_applied(self, index: int, machine: Machine) -> None:
        """Check invariants 1 and 2 after a replica has applied an entry."""
        now_ms = self._now_ms()
        runs = [(item["schedule"], round(item["due"].timestamp() * 1000)) for item in _ready(machine, DUE)]
        if len(set(runs)) < len(runs):
            raise Violation("on time", f"a run is enqueued twice: {sorted(runs)}")
        latest_ms = max(now_ms, self._proposed_ms.get(index, now_ms))
        for name, due_ms in runs:
            if (name, due_ms) not in self._runs and due_ms > latest_ms + self._error_ms:
                raise Violation("on time", f"a run of {name} is {due_ms - latest_ms} ms early")
        self._runs.update(runs)
        for due_ms in _ready(machine, REMINDERS):
            if due_ms > now_ms + _DELAY_EARLY_MS:
                raise Violation("on time", f"a reminder is {due_ms - now_ms} ms early")
        queue = self._model.of(Queues).table.get(pack_name(REMINDERS)) or Queue()
        self._due_by_ms = {
            item: self._due_by_ms.get(item, now_ms + item.due_ms - self._model.now_ms)
            for item in queue.delayed
        }

    def check_not_late(self) -> None:
        """Check invariants 3 and 4. Call only once faults have healed."""
        now_ms, schedules = self._now_ms(), self._model.of(Schedules)
        self._healed_ms = self._healed_ms or now_ms
        due = [("a reminder", due_ms) for due_ms in self._due_by_ms.values() if not self._delays_may_be_late]
        for packed, schedule in schedules.table.items():
            if schedule.done_ms and (schedule.keeper is not None or schedules.wait_queue(packed)):
                name, times = unpack_value(packed), parse_schedule(schedule.definition.times)
                due.append((f"the next run of {name}", times.next_ms(schedule.done_ms)))
                due_ms = times.next_ms(self._healed_ms)
                while (name, due_ms) in self._runs:
                    due_ms = times.next_ms(due_ms)
                due.append((f"the item for the run of {name} at {due_ms}", due_ms))
        for what, due_ms in due:
            if (late_ms := now_ms - due_ms) > LATE_MS + self._error_ms:
                raise Violation("on time", f"{what} is {late_ms} ms late")

    def _now_ms(self) -> int:
        return round((START_TIME_S + self._true_time_s()) * 1000)


def _ready(machine: Machine, name: str) -> list[Any]:
    """Return the values that are ready in a replica's queue."""
    queue = machine._context.kinds["queues"].table.get(pack_name(name))
    return [] if queue is None else [unpack_value(value_of(item)) for item in queue.items]
