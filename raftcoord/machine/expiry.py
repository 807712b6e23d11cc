"""Expiry: which of the due deadlines and delays one batch handles.

Invariants:
  1. A batch handles a bounded number, and leaves the rest to the next batch.
  2. The timers of one prefix fire in order. All timers do while at most half of that number are due.
  3. Since cluster version 7, the other half is shared equally among the lanes (`deadlines.lane_of`) that have
     due timers, so a prefix does not wait for the backlog of another prefix.
  4. The next step follows from the deadlines, so snapshots need no cursor.
"""

import heapq
from itertools import islice

from raftcoord.machine.context import Context
from raftcoord.protocol.versions import FAIR_EXPIRY_SINCE


def expire_due(context: Context, budget: int) -> None:
    """Handle at most `budget` due timers."""
    in_order = budget // 2 if context.version >= FAIR_EXPIRY_SINCE else budget
    if _expire(context, None, in_order) < in_order:
        return
    budget -= in_order
    while lanes := _due_lanes(context, budget):
        share = budget // len(lanes)
        for lane in lanes:
            budget -= _expire(context, lane, share)


def _expire(context: Context, lane: int | None, count_max: int) -> int:
    """Handle the earliest due timers of one lane or of all lanes, and return how many there were."""
    for count in range(count_max):
        due = context.pop_due(lane)
        if due is None:
            return count
        kind, name = due
        context.applied.timers.append(name)
        kind.expire(name)
    return count_max


def _due_lanes(context: Context, count_max: int) -> list[int]:
    """Return up to `count_max` lanes with due timers, the most overdue first."""
    heads = heapq.merge(
        context.deadlines.due_lanes(context.now_ms),
        context.delays.due_lanes(context.now_ms + context.outages_ms),
    )
    return list(dict.fromkeys(head[-1] for head in islice(heads, 2 * count_max)))[:count_max]
