"""Splits a queue's items into ready, delayed and in flight, using stale reads of bounded size.

Before cluster version 6, replicas report only the sum of ready and delayed items, so the smaller group is
counted by listing it. Those reads are not atomic, so the counts of a busy queue are approximate.
"""

from __future__ import annotations

import contextlib
from typing import Final, NamedTuple

from raftcoord import ObjectInfo
from raftcoord.console.viewer import Viewer
from raftcoord.objects.queue.operations import QueueSummary
from raftcoord.protocol.errors import UnsupportedVersion

COUNTED_ITEMS_MAX: Final = 100  # per listing


class QueueCounts(NamedTuple):
    """The item counts of one queue. A count is None if the cluster version cannot provide it.

    Attributes:
        is_exact: False if `ready` and `delayed` are lower bounds, because both groups are large.
        listed: how many items were read to count them.
    """

    ready: int | None
    delayed: int | None
    in_flight: int | None
    is_exact: bool = True
    listed: int = 0


async def count_items(viewer: Viewer, queue: ObjectInfo, summary: QueueSummary | None) -> QueueCounts:
    """Count a queue's items. A queue that has a summary, or is idle and empty, needs no reads."""
    if summary is not None:
        return QueueCounts(summary.ready, summary.delayed, summary.claimed)
    key, length = viewer.client.key_of(queue.name), queue.length or 0
    in_flight = None
    with contextlib.suppress(UnsupportedVersion):
        in_flight = await viewer.in_flight(key) if queue.holders else 0
        if not length:
            return QueueCounts(0, 0, in_flight)
        page, _ = await viewer.items(key, None, COUNTED_ITEMS_MAX, delayed=True)
        delayed = min(len(page.items), length)
        if page.cursor is None:
            return QueueCounts(length - delayed, delayed, in_flight, listed=delayed)
        head, _ = await viewer.items(key, None, COUNTED_ITEMS_MAX)  # ready items come first
        ready = min(sum(item.due_in_s is None for item in head.items), length)
        is_exact = ready < len(head.items)
        listed = delayed + len(head.items)
        return QueueCounts(ready, length - ready if is_exact else delayed, in_flight, is_exact, listed)
    return QueueCounts(None, None, in_flight)
