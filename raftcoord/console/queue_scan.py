"""Finds the queues that need attention, among any number, for `raftcoord top` and the web UI.

Invariants:
  1. One refresh reads at most `2 * QUEUE_ROWS_MAX + TURNS_MAX` summaries: the worst queues, the deepest, and
     others in turn. A queue keeps its last result until its next turn.
  2. A queue that has not been checked is counted, and never taken for healthy.
"""

import asyncio
from typing import Final, NamedTuple

from raftcoord import ObjectInfo
from raftcoord.console.groups import GroupScanner, QueueGroups
from raftcoord.console.queue_diagnosis import lacks_consumers, repeated_failures
from raftcoord.console.texts import name_text
from raftcoord.console.viewer import QUEUES_SCANNED_MAX, Listing, Viewer
from raftcoord.objects.queue.operations import QueueSummary
from raftcoord.protocol.values import Name

QUEUE_ROWS_MAX: Final = 50  # the web UI makes up to five reads for each
TURNS_MAX: Final = 200


class QueueScan(NamedTuple):
    """The result of one refresh.

    Attributes:
        listing: all queues, whether they match the filter or not.
        queues: the matching queues that were read just now: the unhealthy queues, then the deepest.
        summaries: the latest summary of each matching queue that has been read.
        grouped: the groups of those that have parked items.
        matches: the number of matching queues.
    """

    listing: Listing
    queues: list[ObjectInfo]
    summaries: dict[Name, QueueSummary]
    grouped: dict[Name, QueueGroups]
    matches: int

    @property
    def unchecked(self) -> int:
        """The number of matching queues whose summary or groups have not been read yet."""
        return self.matches - len(self.summaries) + sum(each.groups is None for each in self.grouped.values())


class QueueScanner:
    """Checks the queues over successive refreshes."""

    def __init__(self, viewer: Viewer) -> None:
        self._viewer, self._groups = viewer, GroupScanner(viewer)
        self._summaries: dict[Name, QueueSummary] = {}  # least recently read first
        self._grouped: dict[Name, QueueGroups] = {}

    async def scan(self, contains: str = "", listing: Listing | None = None) -> QueueScan:
        """Check the next queues whose name contains this text. Pass an earlier `listing` to reuse it."""
        viewer, wanted = self._viewer, contains.casefold()
        listing = listing or await viewer.objects(kind="queue", rows_max=QUEUES_SCANNED_MAX)
        lengths: dict[Name, int] = {info.name: info.length or 0 for info in listing.objects}

        dead = {info.dead_letters for info in listing.objects}

        def severity(name: Name) -> tuple[int, ...]:
            summary = self._summaries.get(name, QueueSummary())
            return _severity(
                summary, self._grouped.get(name, QueueGroups(0)), needs_consumers=name not in dead
            )

        def depth(info: ObjectInfo) -> tuple[int, bool]:
            dead_letters = 0 if info.dead_letters is None else lengths.get(info.dead_letters, 0)
            return lengths[info.name] + dead_letters, bool(info.holders or info.waiting)

        matching = (info for info in listing.objects if wanted in name_text(info.name).casefold())
        found = {info.name: info for info in sorted(matching, key=depth, reverse=True)}
        turns = {name: place for place, name in enumerate(self._summaries)}
        worst = sorted(found, key=severity, reverse=True)
        chosen = {*worst[:QUEUE_ROWS_MAX], *list(found)[:QUEUE_ROWS_MAX]}
        others = [name for name in found if name not in chosen]
        others.sort(key=lambda name: (turns.get(name, -1), not found[name].holders))
        chosen.update(others[:TURNS_MAX])
        names = [name for name in found if name in chosen]
        read = await asyncio.gather(*(viewer.queue_summary(viewer.client.key_of(name)) for name in names))
        unread = lengths.keys() - chosen
        kept = {name: each for name, each in self._summaries.items() if name in unread}
        self._summaries = summaries = kept | dict(zip(names, read, strict=True))
        self._grouped = grouped = await self._groups.scan(summaries)
        return QueueScan(
            listing,
            [found[name] for name in sorted(names, key=severity, reverse=True)],
            {name: summaries[name] for name in found if name in summaries},
            {name: grouped[name] for name in found if name in grouped},
            len(found),
        )


def _severity(summary: QueueSummary, groups: QueueGroups, *, needs_consumers: bool) -> tuple[int, ...]:
    """Rank stalled, then blocked queues, by the items held up; then failing, paused and consumerless."""
    if summary.is_stalled:
        return True, summary.ready + summary.parked
    return (
        False,
        sum(group.parked for group in groups.blocked),
        repeated_failures(summary),
        summary.activity.get("no_success_ms", 0),
        summary.is_paused,
        needs_consumers and bool(lacks_consumers(summary)),
    )
