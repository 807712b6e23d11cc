"""Shorthand for writing histories, and a brute-force linearizability checker to use as an oracle."""

from collections.abc import Hashable, Iterable, Sequence
from typing import Any

from raftcoord.testing.linearizability import UNKNOWN, Model, Operation, Verdict, check


def done(call_at: float, return_at: float, made: Any, output: Any, client: int = 0) -> Operation:
    return Operation(client=client, call_at=call_at, return_at=return_at, input=made, output=output)


def lost(call_at: float, made: Any, client: int = 0) -> Operation:
    return Operation(client=client, call_at=call_at, input=made)


def in_turn(*steps: Any) -> list[Operation]:
    """Build a sequential history. A step is (input, output), or a bare input if the outcome is unknown."""
    return [
        done(2 * number, 2 * number + 1, *step) if type(step) is tuple else lost(2 * number, step)
        for number, step in enumerate(steps)
    ]


def is_linearizable(model: Model, operations: Iterable[Operation]) -> bool:
    verdict = check(model, operations).verdict
    assert verdict is not Verdict.UNDECIDED
    return verdict is Verdict.LINEARIZABLE


def naive(model: Model, operations: Sequence[Operation]) -> bool:
    """Return whether a history is linearizable, by trying every order consistent with real time."""
    return _explains(model, model.initial(), list(operations))


def _explains(model: Model, state: Hashable, rest: list[Operation]) -> bool:
    if all(operation.output is UNKNOWN for operation in rest):
        return True
    for number, operation in enumerate(rest):
        others = rest[:number] + rest[number + 1 :]
        if any(other.return_at < operation.call_at for other in others):
            continue
        for following in model.step(state, operation.input, operation.output):
            if _explains(model, following, others):
                return True
    return False
