"""A cluster at a glance: whether it is well, who holds what, and who waits for whom."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from raftcoord import ObjectInfo
from raftcoord.console.health import Problem, problems_of
from raftcoord.console.rows import row_of
from raftcoord.console.schedules import SeenSchedule, problems_of_schedules
from raftcoord.console.viewer import Listing, Viewer
from raftcoord.protocol.errors import RaftcoordError
from raftcoord.protocol.sanitize import visible

_NOBODY: Final[tuple[Any, Any]] = (([], "No replica answers."), ([], True))
_NOT_APPLIED: Final = "What is held is not known before a replica leads."


@dataclass(frozen=True, slots=True)
class Overview:
    """What was seen at one moment.

    Attributes:
        summary: as `raftcoord status --json` prints it.
        objects: those that clients wait for come first, and of these the one for which they wait longest.
        age_s: how old the objects were at most, about; None if that is unknown.
        is_whole: whether these are all; else there were too many to look at in time.
        refusal: why there are no objects; "" if they could be read.
        schedules: some of them; what is prevented, or due soon, comes first.
        schedule_count: how many there are.
    """

    summary: dict[str, Any]
    problems: list[Problem]
    objects: list[ObjectInfo]
    age_s: float | None
    is_whole: bool
    refusal: str
    schedules: list[SeenSchedule]
    schedule_count: int

    @property
    def head(self) -> str:
        """The state of the cluster in one line."""
        seen = self.summary
        nobody = "none" if seen["reachable"] else "unknown"
        line = (
            f"leader: {visible(seen['leader'] or nobody)}   replicas: {seen['reachable']} of "
            f"{len(seen['replicas'])}"
        )
        if seen["is_applied"]:
            limit = seen["store_bytes_max"]
            used = f"{100 * seen['store_bytes'] / limit:.0f} %" if limit else "?"
            line += f"   sessions: {seen['sessions']:,}   waits: {seen['waiters']:,}   store: {used} full"
        if self.refusal:
            return line
        age = "of unknown age" if self.age_s is None else f"{self.age_s:.0f} s old" if self.age_s >= 2 else ""
        return (
            line + (f"   objects: {age}" if age else "") + ("" if self.is_whole else "   (not all objects)")
        )

    @property
    def why_empty(self) -> str:
        """What to say if there is no object to show."""
        return self.refusal or "Nothing is held, and nobody waits."

    def as_json(self) -> dict[str, Any]:
        """Return all of it as values of JSON."""
        return {
            "status": self.summary,
            "problems": [problem._asdict() for problem in self.problems],
            "objects": [row_of(info) for info in self.objects],
            "schedules": [seen.as_json() for seen in self.schedules],
            "age_s": self.age_s,
            "is_whole": self.is_whole,
            "refusal": self.refusal or None,
        }


async def overview_of(viewer: Viewer) -> Overview:
    """Look at a cluster. What cannot be read is said in the result."""
    looking = asyncio.create_task(_objects(viewer))
    summary = await viewer.status()
    if not summary["reachable"]:
        looking.cancel()  # else it would wait for an answer until its time is up
    await asyncio.wait({looking})
    (listings, refusal), (schedules, has_all) = _NOBODY if looking.cancelled() else looking.result()
    ages = [listing.age_s for listing in listings]
    if not (summary["is_applied"] or any(listing.objects for listing in listings)):
        refusal = refusal or _NOT_APPLIED
    return Overview(
        summary,
        [*problems_of(summary, viewer.commands), *problems_of_schedules(schedules, viewer.commands)],
        in_order(info for listing in listings for info in listing.objects),
        None if None in ages else max((age_s for age_s in ages if age_s is not None), default=None),
        all(listing.rest is None for listing in listings),
        refusal,
        schedules,
        len(schedules) if has_all else summary["objects"].get("schedules", 0),
    )


async def _objects(viewer: Viewer) -> tuple[tuple[list[Listing], str], tuple[list[SeenSchedule], bool]]:
    in_use, schedules = await asyncio.gather(_in_use(viewer), _schedules(viewer))
    return in_use, schedules


async def _in_use(viewer: Viewer) -> tuple[list[Listing], str]:
    try:
        return await viewer.in_use(), ""
    except RaftcoordError as error:
        return [], visible(str(error))


async def _schedules(viewer: Viewer) -> tuple[list[SeenSchedule], bool]:
    try:
        return await viewer.schedules()
    except RaftcoordError:  # as for the other objects, which say why
        return [], True


def in_order(objects: Iterable[ObjectInfo]) -> list[ObjectInfo]:
    """Return what is waited for, then what is held, then the rest; in each part the longest first.

    Fences say what was acquired first.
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
