"""Formats schedules for display: their timing, their target queue, and what blocks them."""

from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple

from raftcoord import ScheduleStatus
from raftcoord.console.commands import CommandFormatter
from raftcoord.console.health import SCHEDULE_LATE_S, Problem
from raftcoord.console.texts import jsonable, name_text
from raftcoord.protocol.sanitize import escape_controls
from raftcoord.protocol.values import Name

COLUMNS: Final = ("schedule", "due", "queue", "next run", "last run", "missed", "")
_LATE_AFTER: Final = timedelta(seconds=SCHEDULE_LATE_S)


class ScheduleView(NamedTuple):
    """A schedule's name and a snapshot of its status."""

    name: Name
    status: ScheduleStatus

    @property
    def rank(self) -> tuple[bool, float]:
        """The sort key: blocked schedules first, then by next run."""
        due = self.status.next
        return self.status.obstacle is None, float("inf") if due is None else due.timestamp()

    @property
    def is_late(self) -> bool:
        """Whether the schedule is blocked and overdue by more than `_LATE_AFTER`."""
        due = self.status.next
        return self.status.obstacle is not None and due is not None and datetime.now(UTC) - due > _LATE_AFTER

    @property
    def notes(self) -> str:
        """What blocks the schedule and, unless the cluster runs it, how many clients do."""
        status = self.status
        notes = [] if status.obstacle is None else [f"blocked: {status.obstacle}"]
        if not status.is_kept:
            count = status.running
            notes.append(f"run by {count} client{'s' if count > 1 else ''}" if count else "not running")
        return "; ".join(notes)

    def cells(self, format_name: Callable[[Name], str] = name_text) -> tuple[str, ...]:
        """The table row for `COLUMNS`, with times in the local time zone."""
        status = self.status
        return (
            format_name(self.name),
            escape_controls(status.times),
            format_name(status.into),
            time_text(status.next),
            time_text(status.last),
            f"{status.missed:,}" if status.missed else "",
            self.notes,
        )

    def as_json(self) -> dict[str, Any]:
        """Return the name and status as JSON-compatible values."""
        fields = {"name": self.name, **self.status._asdict()}
        return {key: jsonable(value, quotes_non_finite=True) for key, value in fields.items()}


def find_schedule_problems(schedules: Iterable[ScheduleView], commands: CommandFormatter) -> list[Problem]:
    """Return a single problem that covers all overdue schedules, or an empty list."""
    late = [view for view in schedules if view.is_late]
    if not late:
        return []
    others = len(late) - 1
    more = f". {others:,} more {'are' if others > 1 else 'is'} overdue" if others else ""
    text = f"The schedule {name_text(late[0].name)} is {late[0].notes}{more}"
    return [Problem(text, False, commands("schedule", "ls"))]


def removal_command(name: Name, namespace: str | None, commands: CommandFormatter) -> str:
    """Return the command that deletes a schedule; see `CommandFormatter.for_object`."""
    return commands.for_object(namespace, ("schedule", "rm"), name)


def time_text(time: datetime | None) -> str:
    """Format a time in the local time zone; None becomes ""."""
    return "" if time is None else f"{time.astimezone():%Y-%m-%d %H:%M:%S %Z}"
