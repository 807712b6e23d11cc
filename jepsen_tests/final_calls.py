"""What the last client was told: the one that reads what is left.

All faults are healed then, and all other sessions have ended. So each of its calls has to succeed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from jepsen_tests.history import Call
from jepsen_tests.workloads.workload import Problem

# Their answer depends on what is left. A store without `cas` has nothing else that tells what is not set.
_MAY_BE_REFUSED: Final = frozenset({"cas", "read"})


def check_locks_released(calls: Iterable[Call]) -> Iterator[Problem]:
    """Nobody holds a lock whose holders have all gone."""
    for call in calls:
        if _shows_lock_held(call):
            text = f"{call.key} is still held, and no other session is left: {call.error}"
            yield Problem(what="locks are released", text=text, calls=[call])


def final_read_failures(calls: Iterable[Call]) -> Iterator[str]:
    """Yield for each function how many of the last calls failed: what is left is not known there."""
    failed: dict[str, list[Call]] = {}
    for call in calls:
        is_conclusive = call.type == "ok" or (call.is_refused and call.f in _MAY_BE_REFUSED)
        if call.is_final and not is_conclusive and not _shows_lock_held(call):
            failed.setdefault(call.f, []).append(call)
    for f, failed_calls in failed.items():
        first = failed_calls[0]
        yield f"{len(failed_calls)} of the last calls failed, which read what is left: {f} {first.key}: {first.error}"


def _shows_lock_held(call: Call) -> bool:
    """Whether a call that did not wait was refused a lock."""
    return call.is_final and call.f.startswith("acquire") and call.is_refused and not call.value
