"""Backup checker: compares a restored cluster with the history of the run.

The history is truncated at the backup and continued with the calls to the restored cluster. The result must
pass the workload's usual check: a register has the value that it had at the backup or the value of a
concurrent write, items that were not dequeued are still there, and no lock is held.

Invariants:
  1. A write acknowledged before the backup started is in the backup. A write invoked after the backup
     finished is not. The outcome of every other call is unknown.
  2. All sessions have ended in the restored cluster.
  3. The restored cluster's fencing tokens and offsets exceed all that the original cluster issued, even after
     the backup.
"""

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
    """A backup taken during a run. Times are in nanoseconds, as in the history.

    Attributes:
        name: the subdirectory of the run directory that holds the restored cluster's history.
    """

    name: str
    begun_at: int
    ended_at: int


def check_backup(
    workload: str, calls: Sequence[Call], backup: Backup, restored: Sequence[Call]
) -> Iterator[Problem]:
    """Yield the problems found in one backup.

    Args:
        calls: all calls of the run.
        restored: the calls to the cluster restored from `backup`.
    """
    for problem in resolve_findings(WORKLOADS[workload].check([*truncate_history(calls, backup), *restored])):
        yield replace(problem, what=f"{backup.name}: {problem.what}")
    for problem in check_locks_released(restored):
        yield replace(problem, what=f"{backup.name}: {problem.what}")
    newest = dict(_fence_and_offset_extremes(calls, max))
    for what, number in _fence_and_offset_extremes(restored, min):
        if number <= newest.get(what, 0):
            text = f"the restored cluster issued {what} {number}, but the original had reached {newest[what]}"
            yield Problem(what=f"{backup.name}: numbers grow", text=text)


def truncate_history(calls: Iterable[Call], backup: Backup) -> list[Call]:
    """Return the calls that the backup may contain, as if every client had crashed when it finished."""
    kept = []
    for call in calls:
        if call.called_at > backup.ended_at:
            continue
        if call.returned_at is not None and call.returned_at > backup.begun_at:
            if call.type == "fail" and not call.is_refused:
                # it had no effect; a refused wait is kept, because it may have been granted for a while
                continue
            call = replace(call, type="info", result=None, returned_at=None, error=None)
        elif call.type == "info" and (call.ended_at or 0) > backup.begun_at:
            call = replace(call, result=None)  # the progress that it reported may be newer than the backup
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
    """Yield `choose` (`min` or `max`) of all fencing tokens, and of each topic's offsets."""
    found: dict[str, list[int]] = {}
    for call in calls:
        if call.type == "ok" and call.f.startswith("acquire"):
            fence = call.result[0] if isinstance(call.result, list) else call.result
            found.setdefault("fence", []).append(fence)
        elif call.type == "ok" and call.f == _PUBLISH:
            found.setdefault(f"offset of {call.key}", []).extend(call.result)
    for what, numbers in found.items():
        yield what, choose(numbers)
