"""The outcome of a check, and its explanation."""

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field, fields
from enum import Enum
from typing import Any, Final, NamedTuple

from raftcoord.testing.linearizability.history import Operation

EXPLAINED_OPERATIONS_MAX: Final = 20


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
        steps: the number of attempts to linearize an operation, counted up to the step limit.
    """

    verdict: Verdict
    longest: tuple[Operation, ...]
    states: tuple[Hashable, ...]
    blocked: tuple[Operation, ...]
    operations_count: int
    steps: int
    _diagnosis: tuple[str, ...] = field(default=(), compare=False)  # replaces the listing in `explain`

    def __bool__(self) -> bool:
        return self.verdict is Verdict.LINEARIZABLE and bool(self.longest)

    def __repr__(self) -> str:
        return f"<Result: {self._summary()}; see explain()>"

    def _summary(self) -> str:
        if self.verdict is Verdict.LINEARIZABLE and not self.longest:
            return f"nothing to check: no operation completed ({self.operations_count} recorded)"
        if self.verdict is Verdict.UNDECIDED:
            return f"undecided: the search gave up after {self.steps} steps, and found no violation"
        summary = (
            f"{self.verdict.value}: {len(self.longest)} of {self.operations_count} operations linearized "
            f"in {self.steps} steps"
        )
        if self.verdict is Verdict.LINEARIZABLE and len(self.longest) < self.operations_count:
            return f"{summary} (the others have unknown outcomes, and need not have taken effect)"
        return summary

    def explain(self) -> str:
        """Return a short report: the evidence for the verdict, or why the search gave up."""
        if self._diagnosis or self.verdict is Verdict.UNDECIDED or not (self.longest or self.blocked):
            return "\n".join((self._summary(), *self._diagnosis))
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
            lines.append("one of these had to come next, and none could:")
            lines += [f"  - {operation}" for operation in self.blocked[:EXPLAINED_OPERATIONS_MAX]]
            more_count = len(self.blocked) - EXPLAINED_OPERATIONS_MAX
            lines += [f"  ... {more_count} more"] if more_count > 0 else []
        return "\n".join(lines)

    def __setstate__(self, values: list[Any]) -> None:
        """Unpickle a result. 0.8.0 stored no `_diagnosis`."""
        for one, value in zip(fields(self), (*values, ()), strict=False):
            object.__setattr__(self, one.name, value)


class Finding(NamedTuple):
    """What a method of checking found: a `Result` whose operations are still numbers in a `History`."""

    verdict: Verdict
    longest: Sequence[int]
    blocked: Sequence[int]
    steps: int
    diagnosis: tuple[str, ...] = ()
