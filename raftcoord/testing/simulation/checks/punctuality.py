"""Punctuality checker: compares scheduled runs and delayed items with the true time of the simulated world.

It applies to scenarios in which most wall clocks are right (`Settings.wall_clock_error_ms`).

Checked invariants:
  1. No scheduled run is enqueued before its time, and no reminder becomes ready before its delay has passed.
  2. No run is enqueued twice.
  3. Once faults have healed, no run and no delayed item is overdue by more than `LATE_MS`, however long the
     cluster was idle or down before.
"""

from __future__ import annotations

from typing import Any, Final

from raftcoord.machine import Machine
from raftcoord.objects.queue.items import value_of
from raftcoord.protocol.cron import parse_schedule
from raftcoord.protocol.values import pack_name, unpack_value
from raftcoord.testing.simulation.kinds.election import START_TIME_S
from raftcoord.testing.simulation.kinds.queue_model import Item, Queue, Queues
from raftcoord.testing.simulation.kinds.schedule import DUE, REMINDERS, Schedules
from raftcoord.testing.simulation.model.store import Model
from raftcoord.testing.simulation.scenarios.scenario import Settings
from raftcoord.testing.world.violation import Violation

LATE_MS: Final = 500


class PunctualityChecker:
    """Checks the items that replicas enqueue, and what the reference model still has pending.

    Args:
        error_ms: how far the agreed wall clock may be from the true time.
    """

    def __init__(self, model: Model, error_ms: int) -> None:
        self._model, self._error_ms = model, error_ms
        self._due_by_ms: dict[Item, int] = {}  # by delayed item: the time of its commit plus its delay

    @classmethod
    def for_settings(cls, model: Model, settings: Settings) -> PunctualityChecker | None:
        """Return a checker, or None if the scenario's clocks allow no check."""
        return None if settings.wall_clock_error_ms is None else cls(model, settings.wall_clock_error_ms)

    def __repr__(self) -> str:
        return f"<PunctualityChecker delayed={len(self._due_by_ms)}>"

    def on_applied(self, machine: Machine, now_s: float) -> None:
        """Check invariants 1 and 2 after a replica has applied an entry."""
        now_ms = _true_time_ms(now_s)
        runs = [(item["schedule"], round(item["due"].timestamp() * 1000)) for item in _ready(machine, DUE)]
        if len(set(runs)) < len(runs):
            raise Violation("on time", f"a run is enqueued twice: {sorted(runs)}")
        for name, due_ms in runs:
            self._check_not_early(f"a run of {name}", due_ms, now_ms)
        for due_ms in _ready(machine, REMINDERS):
            self._check_not_early("a reminder", due_ms, now_ms)
        queue = self._model.of(Queues).table.get(pack_name(REMINDERS)) or Queue()
        self._due_by_ms = {
            item: self._due_by_ms.get(item, now_ms + item.due_ms - self._model.now_ms)
            for item in queue.delayed
        }

    def _check_not_early(self, what: str, due_ms: int, now_ms: int) -> None:
        if due_ms > now_ms + self._error_ms:
            raise Violation("on time", f"{what} is {due_ms - now_ms} ms early")

    def check_not_late(self, now_s: float) -> None:
        """Check invariant 3."""
        due = [("a reminder", due_ms) for due_ms in self._due_by_ms.values()]
        for name, schedule in self._model.of(Schedules).table.items():
            if schedule.keeper is not None and schedule.done_ms:
                next_ms = parse_schedule(schedule.definition.times).next_ms(schedule.done_ms)
                due.append((f"the next run of {name!r}", next_ms))
        for what, due_ms in due:
            if (late_ms := _true_time_ms(now_s) - due_ms) > LATE_MS + self._error_ms:
                raise Violation("on time", f"{what} is {late_ms} ms late")


def _ready(machine: Machine, name: str) -> list[Any]:
    """Return the values that are ready in a replica's queue."""
    queue = machine._context.kinds["queues"].table.get(pack_name(name))
    return [] if queue is None else [unpack_value(value_of(item)) for item in queue.items]


def _true_time_ms(now_s: float) -> int:
    return round((START_TIME_S + now_s) * 1000)
