"""A linearizability checker for recorded histories of calls and returns, against a sequential model.

`check` chooses the method. `unique_writes` decides reads and writes of unique values without a search, and
`search` handles everything else, with the shortcuts in `register_search` for a `Register`.

The object models are in `models`. This package must stay free of clocks, I/O, randomness and knowledge of
raftcoord.

Invariants:
  1. A completed operation takes effect between its call and its return, inclusive.
  2. An operation with an unknown outcome takes effect at any time after its call, or never.
  3. A check terminates: when its steps run out, the verdict is UNDECIDED.
  4. The same operations in the same order give the same result; nothing depends on set iteration order.
  5. A check does not distinguish equal states, or equal inputs.
"""

import copy
import warnings
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import TypeVar

from raftcoord.testing.linearizability.history import TEXT_ADVICE, UNKNOWN, History, Model, Operation, Unknown
from raftcoord.testing.linearizability.register import Register, Write, number_values
from raftcoord.testing.linearizability.register_search import search_register
from raftcoord.testing.linearizability.result import EXPLAINED_OPERATIONS_MAX, Finding, Result, Verdict
from raftcoord.testing.linearizability.search import DEFAULT_STEPS, STEPS_MAX, Budget, ModelRules, Search
from raftcoord.testing.linearizability.unique_writes import check_unique_writes

__all__ = ["UNKNOWN", "Model", "Operation", "Result", "Unknown", "Verdict", "check", "partition"]
__all__ += ["DEFAULT_STEPS", "EXPLAINED_OPERATIONS_MAX", "STEPS_MAX"]

_Key = TypeVar("_Key", bound=Hashable)


def check(model: Model, operations: Iterable[Operation], *, steps_max: int = DEFAULT_STEPS) -> Result:
    """Check whether a history is linearizable with respect to a model.

    It warns of two mistakes that can pass an impossible history: timestamps that are text, and a `step`
    that returns `(ok, state)`.

    Args:
        model: the object's sequential specification; its states must be hashable.
        operations: the operations on one object, in any order.
        steps_max: the maximum number of attempts to linearize an operation. By default, the limit starts at
            2,000,000 and grows as the search advances through the history.
    """
    history, budget = History(operations), Budget(steps_max)
    if any(isinstance(operation.call_at, str | bytes) for operation in history.operations):
        warnings.warn(f"The verdict may be wrong: {TEXT_ADVICE}.", stacklevel=2)
    # A subclass of Register may follow other rules.
    effects = number_values(model, history) if type(model) is Register else None
    if effects is None:
        finding = _search_model(model, history, budget)
    else:
        finding = check_unique_writes(history, effects, budget) or search_register(history, effects, budget)
    longest = tuple(history.operations[index] for index in finding.longest)
    return Result(
        verdict=finding.verdict,
        longest=longest,
        states=_states_after(model, longest if effects is None else _since_last_write(longest)),
        blocked=tuple(history.operations[index] for index in finding.blocked),
        operations_count=len(history.operations),
        steps=finding.steps,
        _diagnosis=finding.diagnosis,
    )


def partition(
    operations: Iterable[Operation], key: Callable[[Operation], _Key]
) -> dict[_Key, list[Operation]]:
    """Group operations by a key, such as their object, preserving their order.

    Linearizability is compositional: a history is linearizable if each object's history is. Checking the
    objects separately is much faster.
    """
    groups: dict[_Key, list[Operation]] = {}
    for operation in operations:
        groups.setdefault(key(operation), []).append(operation)
    return groups


def _search_model(model: Model, history: History, budget: Budget) -> Finding:
    rules = ModelRules(model, history)
    try:
        first = Search(history, rules, copy.copy(budget)).run()
        if first.verdict is not Verdict.UNDECIDED:
            return first
        # Twins change the order of the search, which can cost steps. For compatibility, a limit that is
        # enough without unhashable twins must still decide the history.
        ungrouped = ModelRules(model, history, only_hashable=True)
        if ungrouped.twins == rules.twins:
            return first
        second = Search(history, ungrouped, budget).run()
        if second.verdict is Verdict.UNDECIDED:
            return first
        return second._replace(steps=min(first.steps + second.steps, budget.steps_max))
    except TypeError as error:
        error.add_note("A model's states must be hashable, and its step() must return a list of states.")
        raise
    finally:  # such a model may also crash, when it gets `ok` as its state
        if rules.returns_only_pairs:
            warnings.warn(
                f"The verdict may be wrong: {type(model).__name__}.step() seems to return (ok, state), as in "
                "Porcupine. That counts as two possible states, so the model rejects nothing. Return a list "
                "of states: [state] if ok else [].",
                stacklevel=3,
            )


def _since_last_write(order: Sequence[Operation]) -> Sequence[Operation]:
    writes = (index for index in reversed(range(len(order))) if type(order[index].input) is Write)
    return order[next(writes, 0) :]


def _states_after(model: Model, order: Iterable[Operation]) -> tuple[Hashable, ...]:
    states: dict[Hashable, None] = {model.initial(): None}  # an ordered set
    for operation in order:
        states = {
            following: None
            for state in states
            for following in model.step(state, operation.input, operation.output)
        }
    return tuple(states)
