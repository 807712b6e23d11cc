"""Checks on the calls of the final client, which reads the remaining state at the end of a run.

By then all faults are healed and all other sessions have ended, so every call must succeed.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from jepsen_tests.history import Call
from jepsen_tests.workloads.workload import Problem

# Whether these are refused depends on the remaining state. In a store without `cas`, a refused read is the
# only evidence that a register is unset.
_MAY_BE_REFUSED: Final = frozenset({"cas", "read"})


def check_locks_released(calls: Iterable[Call]) -> Iterator[Problem]:
    """Yield a problem for each lock that is still held after all other sessions have ended."""
    for call in calls:
        if _shows_lock_held(call):
            text = f"{call.key} is still held although all other sessions have ended: {call.error}"
            yield Problem(what="locks are released", text=text, calls=[call])


def final_read_failures(calls: Iterable[Call]) -> Iterator[str]:
    """Yield a message for each function with failed final calls, which leave the final state unknown."""
    failed: dict[str, list[Call]] = {}
    for call in calls:
        is_conclusive = call.type == "ok" or (call.is_refused and call.f in _MAY_BE_REFUSED)
        if call.is_final and not is_conclusive and not _shows_lock_held(call):
            failed.setdefault(call.f, []).append(call)
    for f, failed_calls in failed.items():
        first = failed_calls[0]
        yield f"{len(failed_calls)} final calls failed, starting with {f} {first.key}: {first.error}"


def _shows_lock_held(call: Call) -> bool:
    """Whether `call` is a non-blocking acquire by the final client that was refused."""
    return call.is_final and call.f.startswith("acquire") and call.is_refused and not call.value
