"""A queue's summary for operators: its counts, how long work has waited, and whether consumers finish any.

Items carry no timestamps. Instead, `Queue.arrivals` divides them into periods. Each entry is the time at
which a period began, and where it ended: the last position of each priority, and the last number. The current
period began at `Queue.arrived_ms`.

Invariants:
  1. These times are not in snapshots, so no logged operation may depend on them. After loading a snapshot, a
     replica counts from the snapshot's time.
  2. A queue has at most `PERIODS_MAX` periods.
"""

from __future__ import annotations

from typing import Final

from raftcoord.machine.context import Context
from raftcoord.objects.queue.operations import QueueSummary
from raftcoord.objects.queue.replica.queue import Queue

PERIOD_MS: Final = 1000  # the shortest period
PERIODS_MAX: Final = 32
STALLED_MS: Final = 60_000  # without an acknowledgement, while other items are ready
STALLED_ALONE_MS: Final = 15 * 60_000  # the same, while none is ready


def start_period(queue: Queue, now_ms: int) -> None:
    """Record that the items appended from now on arrived at `now_ms` or later."""
    if queue.items.length:
        periods = [*queue.arrivals, (queue.arrived_ms, queue.items.last_positions(), queue.last_number)]
        if len(periods) > PERIODS_MAX:
            # Merge the two neighbours that are shortest for their age, which keeps the relative error small.
            began_ms = [period[0] for period in periods] + [now_ms]
            index = min(
                range(len(periods) - 1),
                key=lambda index: (began_ms[index + 2] - began_ms[index]) / (now_ms - began_ms[index]),
            )
            _, positions, number = periods.pop(index + 1)
            periods[index] = began_ms[index], periods[index][1] | positions, number
        queue.arrivals = periods
    else:
        queue.arrivals = ()
    queue.arrived_ms = now_ms


def _oldest_arrival_ms(queue: Queue) -> int | None:
    firsts = list(queue.items.first_sort_keys())
    for began_ms, positions, number in queue.arrivals:
        if any(
            priority in positions and first <= (positions[priority], number) for priority, first in firsts
        ):
            return began_ms
    return queue.arrived_ms if firsts else None


def _unfinished_since_ms(queue: Queue, context: Context, arrival_ms: int | None) -> int | None:
    """Return since when workers have been occupied without finishing an item, or None if none is occupied."""
    if queue.claims:
        return queue.progress_ms
    if arrival_ms is None or queue.last_revoked is None or queue.is_paused:
        return None
    # A time limit ends a hung worker's claim, but not its hang: it stays connected, and takes nothing more.
    session, take_count = queue.last_revoked
    is_hung = session in context.sessions and take_count == queue.take_count
    return max(queue.progress_ms, arrival_ms) if is_hung else None


def summarize(queue: Queue, context: Context) -> QueueSummary:
    """Return the response to `Summarize`."""
    oldest_fence = next(iter(queue.claims), None)
    claimed_ms = None if oldest_fence is None else context.revision_times.time_of_ms(oldest_fence)
    arrival_ms = _oldest_arrival_ms(queue)
    unfinished_ms = context.ago_ms(_unfinished_since_ms(queue, context, arrival_ms))
    patience_ms = max(
        STALLED_MS if queue.items.length else STALLED_ALONE_MS, queue.options.time_limit_ms or 0
    )
    return QueueSummary(
        len(queue.items),
        len(queue.delayed),
        len(queue.claims),
        len(queue.getters),
        queue.is_paused,
        context.ago_ms(arrival_ms),
        context.ago_ms(claimed_ms),
        unfinished_ms,
        not queue.is_paused and (unfinished_ms or 0) >= patience_ms,
        queue.options.given,
    )
