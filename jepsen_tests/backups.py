"""What a backup must hold, judged by the history of the run and by what the cluster restored from it answers.

The history is cut at the backup, and goes on in the new cluster. It must then hold like any other one: a
register has the state that it had, or that of a later write; items that were not taken are there; nobody
holds a lock.

Invariants:
  1. What was acknowledged before the backup began is in it. What began after its end is not. All other calls
     are of unknown outcome.
  2. All sessions have ended.
  3. Fences and offsets of the new cluster are above all that the old one gave, also after the backup.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from jepsen_tests.final_calls import check_locks_released
from jepsen_tests.history import Call
from jepsen_tests.workloads import WORKLOADS
from jepsen_tests.workloads.workload import Problem, resolve_findings

_PUBLISH: Final = "publish"


@dataclass(frozen=True, slots=True, kw_only=True)
class Backup:
    """One backup. Times are nanoseconds, as in the history.

    Attributes:
        name: of the folder in the run's folder that has the history of the new cluster.
    """

    name: str
    begun_at: int
    ended_at: int


def check_backup(
    workload: str, calls: Sequence[Call], backup: Backup, restored: Sequence[Call]
) -> Iterator[Problem]:
    """Judge one backup.

    Args:
        calls: of the whole run.
        restored: made on the new cluster.
    """
    for problem in resolve_findings(WORKLOADS[workload].check([*truncate_history(calls, backup), *restored])):
        yield replace(problem, what=f"{backup.name}: {problem.what}")
    for problem in check_locks_released(restored):
        yield replace(problem, what=f"{backup.name}: {problem.what}")
    newest = dict(_fence_and_offset_extremes(calls, max))
    for what, number in _fence_and_offset_extremes(restored, min):
        if number <= newest.get(what, 0):
            text = f"the new cluster gave {what} {number}, and the old one had given {newest[what]}"
            yield Problem(what=f"{backup.name}: numbers grow", text=text)


def truncate_history(calls: Iterable[Call], backup: Backup) -> list[Call]:
    """Return the calls that may be in a backup, with what is known of them if all ends there."""
    kept = []
    for call in calls:
        if call.called_at > backup.ended_at:
            continue
        if call.returned_at is not None and call.returned_at > backup.begun_at:
            if call.type == "fail" and not call.is_refused:
                continue  # a wait that was refused in the end may have been granted until then
            call = replace(call, type="info", result=None, returned_at=None, error=None)
        kept.append(call)
    ends = {
        call.client: replace(
            call,
            f="restore",
            key="",
            value=None,
            called_at=backup.ended_at,
            type="fail",
            returned_at=backup.ended_at,
            session=None,
        )
        for call in kept
    }
    return [*kept, *ends.values()]


def _fence_and_offset_extremes(calls: Iterable[Call], choose: Any) -> Iterator[tuple[str, int]]:
    """Yield the largest or smallest fence, and the largest or smallest offset of each topic."""
    found: dict[str, list[int]] = {}
    for call in calls:
        if call.type == "ok" and call.f.startswith("acquire"):
            fence = call.result[0] if isinstance(call.result, list) else call.result
            found.setdefault("fence", []).append(fence)
        elif call.type == "ok" and call.f == _PUBLISH:
            found.setdefault(f"offset of {call.key}", []).extend(call.result)
    for what, numbers in found.items():
        yield what, choose(numbers)
