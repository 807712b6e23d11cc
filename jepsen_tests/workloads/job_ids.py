"""The check of job ids that the queue workloads share: an item keeps its id, and no two items have the same.

Not checked: items that were put before cluster version 11, and deliveries through an older client or gateway.
"""

from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from jepsen_tests.history import Call
from jepsen_tests.workloads.workload import Problem


class Sighting(NamedTuple):
    """The delivery of an item in a call."""

    call: Call
    item: int
    job_id: str | None = None


def job_id_of(claim: Any) -> str | None:
    """Return a claim's job id, or None if it may have none. Reading a missing id would stop a worker."""
    return claim.id if getattr(claim, "enqueued_at", None) else None


def check_job_ids(sightings: Iterable[Sighting]) -> Iterator[Problem]:
    """Yield the first problem, if any. Items are unique within a run, so pass the sightings of all queues."""
    by_item: dict[int, Sighting] = {}
    by_id: dict[str, Sighting] = {}
    for one in sightings:
        if one.job_id is None:
            continue
        if (first := by_item.setdefault(one.item, one)).job_id != one.job_id:
            text = f"the job id of {one.item} changed from {first.job_id} to {one.job_id}"
        elif (first := by_id.setdefault(one.job_id, one)).item != one.item:
            text = f"the job id {one.job_id} was issued twice: to {first.item} and to {one.item}"
        else:
            continue
        yield Problem(what=one.call.key, text=text, calls=[first.call, one.call])
        return
