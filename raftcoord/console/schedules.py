"""Schedules as people see them: when they put what where, and what prevents that."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple

from raftcoord import ScheduleStatus
from raftcoord.console.commands import CommandFormatter
from raftcoord.console.health import Problem
from raftcoord.console.texts import jsonable, name_text
from raftcoord.protocol.sanitize import escape_controls
from raftcoord.protocol.values import Name

COLUMNS: Final = ("schedule", "due", "into", "next", "last", "missed", "")
_LATE_AFTER: Final = timedelta(minutes=1)  # a queue may be full for a moment


class ScheduleView(NamedTuple):
    """A schedule, as it was at one moment."""

    name: Name
    status: ScheduleStatus

    @property
    def rank(self) -> tuple[bool, float]:
        """Its place in a list: first what is prevented, then what is due next."""
        due = self.status.next
        return self.status.obstacle is None, float("inf") if due is None else due.timestamp()

    @property
    def is_late(self) -> bool:
        """Whether its item has been prevented for so long that somebody should know."""
        due = self.status.next
        return self.status.obstacle is not None and due is not None and datetime.now(UTC) - due > _LATE_AFTER

    @property
    def notes(self) -> str:
        """What prevents its items, and who runs it if the cluster does not keep it."""
        status = self.status
        notes = [] if status.obstacle is None else [f"puts nothing: {status.obstacle}"]
        if not status.is_kept:
            count = status.running
            notes.append(f"run by {count} program{'s' if count > 1 else ''}" if count else "nobody runs it")
        return "; ".join(notes)

    @property
    def cells(self) -> tuple[str, ...]:
        """A row of a table with `COLUMNS`. The times are those of this machine."""
        status = self.status
        return (
            name_text(self.name),
            escape_controls(status.times),
            name_text(status.into),
            time_text(status.next),
            time_text(status.last),
            f"{status.missed:,}" if status.missed else "",
            self.notes,
        )

    def as_json(self) -> dict[str, Any]:
        """Return all of it as values of JSON."""
        return {key: jsonable(value) for key, value in {"name": self.name, **self.status._asdict()}.items()}


def find_schedule_problems(schedules: Iterable[ScheduleView], commands: CommandFormatter) -> list[Problem]:
    """Return one problem for all schedules that are late."""
    late = [view for view in schedules if view.is_late]
    if not late:
        return []
    others = len(late) - 1
    more = f". {others:,} more {'are' if others > 1 else 'is'} late, too" if others else ""
    text = f"The schedule {name_text(late[0].name)} {late[0].notes}{more}"
    return [Problem(text, False, commands("schedule", "ls"))]


def removal_command(name: Name, namespace: str | None, commands: CommandFormatter) -> str:
    """Return the command that removes a schedule; "" if its name cannot be typed.

    Args:
        namespace: that of the client. Without one, names in namespaces are pairs.
    """
    if namespace is None and type(name) is tuple and len(name) == 2:
        namespace, name = name
    if type(name) is not str or type(namespace) not in (str, type(None)):
        return ""
    namespace_option = () if namespace is None else ("--namespace", namespace)
    return commands(*namespace_option, "schedule", "rm", *(("--",) if name.startswith("-") else ()), name)


def time_text(time: datetime | None) -> str:
    """Return a time as clocks on this machine show it; "" for None."""
    return "" if time is None else f"{time.astimezone():%Y-%m-%d %H:%M:%S %Z}"
