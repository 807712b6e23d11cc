"""The results of the operations that grant claims, built from a new run.

Invariants:
  1. A result shares no list with its run, because sessions cache results and a run changes.
"""

from collections.abc import Iterator
from itertools import zip_longest
from operator import itemgetter
from typing import Any, Final

from raftcoord.machine.context import Context
from raftcoord.objects.queue.operations import ClaimedRun
from raftcoord.objects.queue.replica import failures
from raftcoord.objects.queue.replica.items import WITH_FAILURE, ExtendedItem, TrackedItem, key_of
from raftcoord.objects.queue.replica.runs import Run
from raftcoord.objects.queue.stamps import unstamped

_expiry_of: Final = itemgetter(2)  # of a `Claim.place`


def as_run(run: Run, index: int, context: Context) -> ClaimedRun:
    """Return a run as `ClaimRuns` reports it."""
    items: list[Any] = run.items
    claimed: ClaimedRun = {"queue": index, "fence": run.fence, "values": items.copy()}
    if isinstance(run.places, list) and any(map(_expiry_of, run.places)):
        claimed["may_expire"] = True
    if run.is_plain:
        return claimed
    # Every record is a prefix of `ExtendedItem`, so a missing field is None, and a missing column is empty.
    records: list[Any] = [(item, 0) if type(item) is bytes else item for item in items]
    columns: dict[str, Any] = dict(zip(ExtendedItem._fields, map(list, zip_longest(*records)), strict=False))
    claimed["values"] = columns["value"]
    if any(columns["deliveries"]):
        claimed["deliveries"] = [earlier + 1 for earlier in columns["deliveries"]]
    if any(columns.get("headers", ())):
        claimed["headers"] = columns["headers"]
    if any(keys := list(map(key_of, items)) if "extras" in columns else columns.get("key", [])):
        claimed["keys"] = keys
    if any(columns.get("failure", ())):
        claimed["failures"] = [next(iter(failures.reported(item, context)), None) for item in items]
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
