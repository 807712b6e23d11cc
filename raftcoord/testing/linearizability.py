"""A linearizability checker for recorded histories of calls and returns, against a sequential model.

It uses the Wing and Gong algorithm with Lowe's cache of visited states, as Porcupine does. Calls and returns
form a doubly linked list in time order. Any call that precedes the first return may be linearized next: if
the model accepts it, its call and return are removed from the list. If the model accepts none, the search
backtracks. Failovers leave many operations with an unknown outcome, so `_Search` adds optimizations for them.

The object models are in `models` and `queue_model`. This module must stay free of clocks, I/O, randomness and
knowledge of raftcoord.

Invariants:
  1. A completed operation takes effect between its call and its return, inclusive. A call and a return with
     the same timestamp overlap, so a coarse clock never causes a false violation.
  2. An operation with an unknown outcome takes effect at any time after its call, or never.
  3. The search terminates: after `steps_max` steps, the verdict is UNDECIDED.
  4. The same operations in the same order give the same result; nothing depends on set iteration order.
  5. The search does not distinguish equal states, or equal inputs.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final, Protocol, TypeVar

STEPS_MAX: Final = 2_000_000  # a few seconds
EXPLAINED_OPERATIONS_MAX: Final = 20

_Key = TypeVar("_Key", bound=Hashable)


class Unknown(Enum):
    """The output of an operation whose client never learned the outcome."""

    UNKNOWN = "unknown"

    def __repr__(self) -> str:
        return "UNKNOWN"


UNKNOWN: Final = Unknown.UNKNOWN


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """One operation as its client observed it. Omit `output` if the outcome is unknown.

    Leave operations out of the history if they certainly had no effect and no response, such as a call that
    was never sent.

    Args:
        client: the calling client; used only in reports.
        call_at, return_at: timestamps from a single clock. An operation with an unknown outcome never
            returns. An operation that is known to take effect, but not by when, has an output and returns at
            `math.inf`.
        input: the request, in the form that the model expects.

    Raises:
        ValueError: the operation returns before its call, or returns without an output.
    """

    client: int | str
    call_at: float
    return_at: float = math.inf
    input: Any
    output: Any = UNKNOWN

    def __post_init__(self) -> None:
        if not self.call_at <= self.return_at:
            raise ValueError(
                f"return_at ({self.return_at}) must not be earlier than call_at ({self.call_at})"
            )
        if self.output is UNKNOWN and self.return_at != math.inf:
            # It may take effect long after its client gave up, so a return time would cause false violations.
            raise ValueError(
                "an operation with an unknown outcome must have return_at=math.inf: "
                "omit return_at, or pass output=None if the call succeeded and returned nothing"
            )

    def __str__(self) -> str:
        ends = "never" if self.return_at == math.inf else self.return_at
        return f"[{self.call_at}, {ends}] client {self.client}: {self.input!r} -> {self.output!r}"


class Model(Protocol):
    """The sequential specification of an object."""

    def initial(self) -> Hashable:
        """Return the initial state."""

    def step(self, state: Any, operation_input: Any, output: Any) -> Iterable[Hashable]:
        """Return the possible states after the operation; none if it cannot produce `output` in `state`.

        If `output` is UNKNOWN, return the states for every possible output. Outcomes without an effect may be
        omitted.
        """


class Verdict(Enum):
    """The verdict of a check. UNDECIDED means that the search reached its step limit."""

    LINEARIZABLE = "linearizable"
    NOT_LINEARIZABLE = "not linearizable"
    UNDECIDED = "undecided"

    def __bool__(self) -> bool:
        return self is Verdict.LINEARIZABLE


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """A verdict, with the evidence for it.

    A result is true only if the history is linearizable and has a completed operation. A history without one
    is trivially linearizable, but proves nothing.

    Args:
        longest: the explored linearization that contains the most completed operations.
        states: the possible states after `longest`.
        blocked: the completed operations that could have been next, ordered by return time. If the history is
            not linearizable, the model rejected all of them.
        operations_count: the number of operations in the history.
        steps: the number of attempts to linearize an operation.
    """

    verdict: Verdict
    longest: tuple[Operation, ...]
    states: tuple[Hashable, ...]
    blocked: tuple[Operation, ...]
    operations_count: int
    steps: int

    def __bool__(self) -> bool:
        return self.verdict is Verdict.LINEARIZABLE and bool(self.longest)

    def __repr__(self) -> str:
        return f"<Result: {self._summary()}; see explain()>"

    def _summary(self) -> str:
        if self.verdict is Verdict.LINEARIZABLE and not self.longest:
            return f"nothing to check: no operation completed ({self.operations_count} recorded)"
        return (
            f"{self.verdict.value}: {len(self.longest)} of {self.operations_count} operations linearized "
            f"in {self.steps} steps"
        )

    def explain(self) -> str:
        """Return a short report of the longest linearization, and the operations that could not follow it."""
        if not self.longest and not self.blocked:
            return self._summary()
        lines = [self._summary(), "longest linearization:"]
        hidden_count = max(0, len(self.longest) - EXPLAINED_OPERATIONS_MAX)
        if hidden_count:
            lines.append(f"  ... {hidden_count} operations")
        shown = self.longest[hidden_count:]
        lines += [
            f"  {position}. {operation}" for position, operation in enumerate(shown, start=hidden_count + 1)
        ]
        lines.append("resulting state: " + " or ".join(map(repr, self.states)))
        if self.blocked:
            refused = self.verdict is Verdict.NOT_LINEARIZABLE
            lines.append("one of these had to come next, and none could:" if refused else "next candidates:")
            lines += [f"  - {operation}" for operation in self.blocked[:EXPLAINED_OPERATIONS_MAX]]
            more_count = len(self.blocked) - EXPLAINED_OPERATIONS_MAX
            lines += [f"  ... {more_count} more"] if more_count > 0 else []
        if self.verdict is Verdict.UNDECIDED:
            lines.append("the search reached steps_max: raise it, or record fewer concurrent operations")
        return "\n".join(lines)


def check(model: Model, operations: Iterable[Operation], *, steps_max: int = STEPS_MAX) -> Result:
    """Check whether a history is linearizable with respect to a model.

    Args:
        model: the object's sequential specification; its states must be hashable.
        operations: the operations on one object, in any order.
        steps_max: the maximum number of attempts to linearize an operation.
    """
    search = _Search(model, tuple(operations), steps_max)
    try:
        verdict = search.run()
    except TypeError as error:
        error.add_note("A model's states must be hashable, and its step() must return a list of states.")
        raise
    return search.result(verdict)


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


class _Entry:
    """A list node: a call, a return, or a sentinel.

    Attributes:
        position: its rank among all calls and returns, in time order.
        index: the index of its operation.
        bit: its operation's bit in a bit set.
        returns: for the call of a completed operation, the matching return.
        twin: for a call with an unknown outcome, the previous such call with the same input.
    """

    __slots__ = ("bit", "index", "next", "position", "previous", "returns", "twin")

    def __init__(self, position: int, index: int) -> None:
        self.position = position
        self.index = index
        self.bit = 1 << index
        self.returns: _Entry | None = None
        self.twin: _Entry | None = None
        self.previous = self.next = self

    def insert_before(self, other: _Entry) -> None:
        self.previous, self.next = other.previous, other
        self.relink()

    def unlink(self) -> None:
        self.previous.next = self.next
        self.next.previous = self.previous

    def relink(self) -> None:
        """Undo `unlink`. Entries must be relinked in reverse order."""
        self.previous.next = self
        self.next.previous = self


class _Search:
    """An iterative depth-first search for a linearization.

    Each operation with an unknown outcome that is linearized needlessly doubles the search space. These
    operations are therefore kept in a separate list, without returns, and tried last; the search ends once
    all completed operations are linearized. Two rules prune further: `_is_new` skips a state that was already
    reached with a subset of the unknown operations, and `_moves` skips an unknown operation that makes the
    preceding one redundant.
    """

    def __init__(self, model: Model, operations: tuple[Operation, ...], steps_max: int) -> None:
        self.model = model
        self.operations = operations
        self.steps = 0
        self.steps_max = steps_max
        self.placed = 0  # bit set of the completed operations in `order`
        self.used = 0  # bit set of the unknown operations in `order`
        self.missing = sum(operation.output is not UNKNOWN for operation in operations)
        self.order: list[_Entry] = []
        self.best: list[_Entry] = []
        self.best_missing = self.missing
        # The sentinels of the two circular lists. The second is positioned after every event.
        self.completed = _Entry(0, len(operations))
        self.unknown = _Entry(2 * len(operations), len(operations))
        self._fill()
        # The cache: (completed operations, resulting state) -> the sets of unknown operations that led there.
        self.tried: dict[tuple[int, Hashable], list[int]] = {}

    def _fill(self) -> None:
        # At equal timestamps, calls sort before returns (invariant 1).
        events = [(operation.call_at, 0, index) for index, operation in enumerate(self.operations)]
        events += [(operation.return_at, 1, index) for index, operation in enumerate(self.operations)]
        events.sort()
        calls: dict[int, _Entry] = {}
        twins: dict[Any, _Entry] = {}
        for position, (_, is_return, index) in enumerate(events):
            operation = self.operations[index]
            if operation.output is not UNKNOWN:
                entry = _Entry(position, index)
                if is_return:
                    calls[index].returns = entry
                else:
                    calls[index] = entry
                entry.insert_before(self.completed)
            elif not is_return:
                entry = _Entry(position, index)
                entry.twin = _twin_of(twins, operation.input, entry)
                entry.insert_before(self.unknown)

    def run(self) -> Verdict:
        first = self.model.initial()
        self.tried[0, first] = [0]
        levels = [(first, self._moves(first))]
        while self.missing:
            before, moves = levels[-1]
            move = next(moves, None)
            if move is not None:
                entry, state = move
                self._place(entry)
                levels.append((state, self._moves(state, () if entry.returns else (before,))))
                continue
            if self.missing < self.best_missing:
                self._keep_best()
            if self.steps >= self.steps_max:
                return Verdict.UNDECIDED
            levels.pop()
            if not levels:
                return Verdict.NOT_LINEARIZABLE
            self._undo(self.order.pop())
        self._keep_best()
        return Verdict.LINEARIZABLE

    def _moves(
        self, state: Hashable, skipping: tuple[Hashable, ...] = ()
    ) -> Iterator[tuple[_Entry, Hashable]]:
        """Yield each operation that may be linearized next, with the resulting state.

        The caller must restore the lists before it resumes this generator. If the previous operation has an
        unknown outcome, `skipping` holds the state before that operation.
        """
        step = self.model.step
        for entry in self._candidates():
            if self.steps >= self.steps_max:
                return
            self.steps += 1
            operation = self.operations[entry.index]
            for following in step(state, operation.input, operation.output):
                if entry.returns is None and any(
                    following in step(earlier, operation.input, UNKNOWN) for earlier in skipping
                ):
                    continue  # the previous operation made no difference
                if self._is_new(entry, following):
                    yield entry, following

    def _candidates(self) -> Iterator[_Entry]:
        """Yield every operation that was called before the first return in the list."""
        entry = self.completed.next
        while entry.returns is not None:
            yield entry
            entry = entry.next
        first_return = entry.position
        entry = self.unknown.next
        while entry.position < first_return:
            # Use unknown operations with equal inputs in call order: the earlier one fits wherever the later
            # one does.
            if entry.twin is None or entry.twin.bit & self.used:
                yield entry
            entry = entry.next

    def _is_new(self, entry: _Entry, state: Hashable) -> bool:
        """Cache a state; return False if it was already reached with a subset of the unknown operations.

        Any linearization that continues from here also continues from there, because an operation with an
        unknown outcome need not take effect.
        """
        if entry.returns is None:
            placed, used = self.placed, self.used | entry.bit
        else:
            placed, used = self.placed | entry.bit, self.used
        tried = self.tried.setdefault((placed, state), [])
        for earlier in tried:
            if earlier & used == earlier:
                return False
        tried.append(used)
        return True

    def _place(self, entry: _Entry) -> None:
        self.order.append(entry)
        entry.unlink()
        if entry.returns is None:
            self.used |= entry.bit
        else:
            entry.returns.unlink()
            self.placed |= entry.bit
            self.missing -= 1

    def _undo(self, entry: _Entry) -> None:
        if entry.returns is None:
            self.used ^= entry.bit
        else:
            entry.returns.relink()
            self.placed ^= entry.bit
            self.missing += 1
        entry.relink()

    def _keep_best(self) -> None:
        self.best = self.order.copy()
        self.best_missing = self.missing
        while self.best and self.best[-1].returns is None:
            self.best.pop()  # trailing unknown operations explain no output

    def result(self, verdict: Verdict) -> Result:
        while self.order:
            self._undo(self.order.pop())
        states: dict[Hashable, None] = {self.model.initial(): None}  # an ordered set
        for entry in self.best:
            self._place(entry)
            operation = self.operations[entry.index]
            states = {
                following: None
                for state in states
                for following in self.model.step(state, operation.input, operation.output)
            }
        blocked = [(entry.returns.position, entry.index) for entry in self._candidates() if entry.returns]
        return Result(
            verdict=verdict,
            longest=tuple(self.operations[entry.index] for entry in self.best),
            states=tuple(states),
            blocked=tuple(self.operations[index] for _, index in sorted(blocked)),
            operations_count=len(self.operations),
            steps=self.steps,
        )


def _twin_of(twins: dict[Any, _Entry], operation_input: Any, entry: _Entry) -> _Entry | None:
    """Return the latest entry with the same input, or None, and record `entry` as the latest."""
    try:
        earlier, twins[operation_input] = twins.get(operation_input), entry
    except TypeError:  # an unhashable input has no twin, which only slows the search
        return None
    return earlier
