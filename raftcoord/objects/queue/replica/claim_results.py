"""The results of the operations that grant claims, built from a new run.

Invariants:
  1. A result shares no list with its run, because sessions cache results and a run changes.
"""

from collections.abc import Iterator
from typing import Any

from raftcoord.machine.context import Context
from raftcoord.objects.queue.operations import ClaimedRun
from raftcoord.objects.queue.replica import failures
from raftcoord.objects.queue.replica.items import WITH_FAILURE, TrackedItem, key_of
from raftcoord.objects.queue.replica.runs import Run
from raftcoord.objects.queue.stamps import unstamped


def as_run(run: Run, index: int, context: Context) -> ClaimedRun:
    """Return a run as `ClaimRuns` reports it."""
    items: list[Any] = run.items
    claimed: ClaimedRun = {"queue": index, "fence": run.fence, "values": items.copy()}
    if run.is_plain:
        return claimed
    deliveries, count = [1] * len(items), len(items)
    headers: list[Any] = [None] * count
    keys, last_failures = headers.copy(), headers.copy()
    for offset, item in enumerate(items):
        if type(item) is bytes:
            continue
        claimed["values"][offset], earlier, keys[offset] = item[:3]
        deliveries[offset] += earlier
        if type(item) is not TrackedItem:
            headers[offset] = item.headers
        if isinstance(item, WITH_FAILURE):
            keys[offset] = key_of(item)
            (last_failures[offset],) = failures.reported(item, context) or (None,)
    if deliveries.count(1) < count:
        claimed["deliveries"] = deliveries
    if headers.count(None) < count:
        claimed["headers"] = headers
    if keys.count(None) < count:
        claimed["keys"] = keys
    if last_failures.count(None) < count:
        claimed["failures"] = last_failures
    return claimed


def as_items(run: Run, index: int, context: Context, *, is_explained: bool) -> list[list[Any]]:
    """Return a run's claims as `ClaimMany` reports them, or as `ClaimManyExplained` does."""
    claimed: list[list[Any]] = []
    for fence, item in enumerate(run.items, run.fence):
        if isinstance(item, bytes):
            claimed.append([index, fence, unstamped(item), 1, None])
            continue
        headers = None if isinstance(item, TrackedItem) else item.headers
        claimed.append([index, fence, unstamped(item.value), item.deliveries + 1, headers])
        if is_explained and isinstance(item, WITH_FAILURE) and item.failure:
            claimed[-1] += failures.reported(item, context)
    return claimed


def fences_in(payload: Any) -> Iterator[Any]:
    """Yield the fencing tokens in a cached result. Any other operation's result may yield anything."""
    if type(payload) is not list or not payload:
        return
    if type(payload[0]) is int:
        yield payload[0]
        return
    for part in payload:
        if type(part) is dict and "values" in part:
            yield from range(part["fence"], part["fence"] + len(part["values"]))
        elif type(part) is list and type(payload[0]) is list:
            yield from part[1:2]
