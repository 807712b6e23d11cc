"""The cluster overview for `raftcoord top` and `raftcoord ui`: health, holders, waiters and schedules."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from raftcoord import ObjectInfo
from raftcoord.console.health import Problem, find_problems
from raftcoord.console.rows import object_row
from raftcoord.console.schedules import ScheduleView, find_schedule_problems
from raftcoord.console.viewer import Listing, Viewer
from raftcoord.protocol.errors import RaftcoordError
from raftcoord.protocol.sanitize import escape_controls

_UNREACHABLE_RESULT: Final[tuple[Any, Any]] = (([], "No replica is reachable."), ([], True))
_NOT_APPLIED: Final = "Holders and waiters are unknown until a leader is elected."


@dataclass(frozen=True, slots=True)
class Overview:
    """The result of one refresh.

    Attributes:
        summary: the status, as printed by `raftcoord status --json`.
        objects: the objects in use, with the longest-contended first.
        age_s: an approximate upper bound on the staleness of `objects`, or None if unknown.
        is_complete: False if there were too many objects to list in time.
        read_error: why the objects could not be read, or "" on success.
        schedules: a subset of the schedules: blocked schedules first, then by next run.
        schedule_count: the total number of schedules.
    """

    summary: dict[str, Any]
    problems: list[Problem]
    objects: list[ObjectInfo]
    age_s: float | None
    is_complete: bool
    read_error: str
    schedules: list[ScheduleView]
    schedule_count: int

    @property
    def headline(self) -> str:
        """A one-line summary of the cluster."""
        summary = self.summary
        no_leader = "none" if summary["reachable"] else "unknown"
        line = (
            f"leader: {escape_controls(summary['leader'] or no_leader)}   "
            f"replicas: {summary['reachable']} of {len(summary['replicas'])}"
        )
        if summary["is_applied"]:
            limit = summary["store_bytes_max"]
            used = f"{100 * summary['store_bytes'] / limit:.0f} %" if limit else "?"
            line += "".join(f"   {key}: {summary[key]:,}" for key in ("sessions", "waiters") if summary[key])
            if used != "0 %":
                line += f"   store: {used} full"
        if self.read_error:
            return line
        age = "of unknown age" if self.age_s is None else f"{self.age_s:.0f} s old" if self.age_s >= 2 else ""
        return (
            line
            + (f"   objects: {age}" if age else "")
            + ("" if self.is_complete else "   (partial listing)")
        )

    @property
    def empty_message(self) -> str:
        """The text to show in place of an empty object table."""
        return self.read_error or "No holders or waiters."

    def as_json(self) -> dict[str, Any]:
        """Return the overview as JSON-compatible values."""
        return {
            "status": self.summary,
            "problems": [problem._asdict() for problem in self.problems],
            "objects": [object_row(info) for info in self.objects],
            "schedules": [view.as_json() for view in self.schedules],
            "age_s": self.age_s,
            "is_whole": self.is_complete,
            "refusal": self.read_error or None,
        }


async def fetch_overview(viewer: Viewer) -> Overview:
    """Fetch an overview. Read failures are reported in the result instead of being raised."""
    fetch_task = asyncio.create_task(_fetch_objects(viewer))
    summary = await viewer.status()
    if not summary["reachable"]:
        fetch_task.cancel()  # do not wait for its timeout
    await asyncio.wait({fetch_task})
    (listings, read_error), (schedules, has_all) = (
        _UNREACHABLE_RESULT if fetch_task.cancelled() else fetch_task.result()
    )
    ages = [listing.age_s for listing in listings]
    if not (summary["is_applied"] or any(listing.objects for listing in listings)):
        read_error = read_error or _NOT_APPLIED
    return Overview(
        summary,
        find_problems(summary, viewer.commands, find_schedule_problems(schedules, viewer.commands)),
        sort_by_contention(info for listing in listings for info in listing.objects),
        None if None in ages else max((age_s for age_s in ages if age_s is not None), default=None),
        all(listing.next_cursor is None for listing in listings),
        read_error,
        schedules,
        len(schedules) if has_all else summary["objects"].get("schedules", 0),
    )


async def _fetch_objects(viewer: Viewer) -> tuple[tuple[list[Listing], str], tuple[list[ScheduleView], bool]]:
    in_use, schedules = await asyncio.gather(_fetch_in_use(viewer), _fetch_schedules(viewer))
    return in_use, schedules


async def _fetch_in_use(viewer: Viewer) -> tuple[list[Listing], str]:
    try:
        return await viewer.in_use(), ""
    except RaftcoordError as error:
        return [], escape_controls(str(error))


async def _fetch_schedules(viewer: Viewer) -> tuple[list[ScheduleView], bool]:
    try:
        return await viewer.schedules()
    except RaftcoordError:  # `_fetch_in_use` reports the cause
        return [], True


def sort_by_contention(objects: Iterable[ObjectInfo]) -> list[ObjectInfo]:
    """Sort objects: contended first, then held, then the rest; within each group, the longest first.

    Fencing tokens give the order of acquisition.
    """

    def rank(info: ObjectInfo) -> tuple[bool, float, bool, float, int]:
        is_waited_for = bool(info.waiting and (info.holders or info.kind == "limit"))
        wait_s = info.waiting_for_s or 0 if is_waited_for else 0
        return (
            not is_waited_for,
            -wait_s,
            not info.holders,
            info.revision or float("inf"),
            -(info.length or 0),
        )

    return sorted(objects, key=rank)
