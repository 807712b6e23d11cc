"""What a workload is: what clients do, and what must hold of what they saw."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeAlias

from jepsen_tests.clients.worker import Worker
from jepsen_tests.history import Call
from raftcoord.testing.linearizability import Model, Operation, Verdict, check
from raftcoord.testing.simulation.records import History
from raftcoord.testing.world.violation import Violation

STEPS_MAX = 1_000_000


@dataclass(slots=True, kw_only=True)
class Problem:
    """Something that must not be.

    Attributes:
        is_proven: False if the check only came to no end.
        calls: those that show it, for the timeline of the report.
    """

    what: str
    text: str
    is_proven: bool = True
    calls: list[Call] = field(default_factory=list)


@dataclass(frozen=True, slots=True, kw_only=True)
class LinearizabilityCheck:
    """The history of one object: is there an order of effect that explains all answers?

    `problems` answers it, and so can other checkers: see `judges`.

    Attributes:
        calls: those behind the operations.
    """

    what: str
    model: Model
    operations: Sequence[Operation]
    calls: Sequence[Call]

    def problems(self) -> Iterable[Problem]:
        """Search the order; there is a problem if none is found."""
        result = check(self.model, self.operations, steps_max=STEPS_MAX)
        if result.verdict is not Verdict.LINEARIZABLE:
            call_times = {operation.call_at for operation in (*result.longest[-6:], *result.blocked)}
            yield Problem(
                what=self.what,
                text=result.explain(),
                is_proven=result.verdict is Verdict.NOT_LINEARIZABLE,
                calls=[call for call in self.calls if call.called_at / 1e9 in call_times],
            )


Finding: TypeAlias = Problem | LinearizabilityCheck


class Workload(Protocol):
    """One workload: the `WORKLOAD` of a file in this folder.

    Attributes:
        about: a sentence for the report.
    """

    description: str

    async def step(self, worker: Worker) -> None:
        """Make a call, or some that belong together."""

    async def final_read(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        """Read what is left, after all faults are healed.

        Args:
            keys: all names that were used, by the functions (`f`) that were called on them.
        """

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        """Judge a history. What only a search can tell is returned as questions."""


def resolve_findings(findings: Iterable[Finding]) -> Iterable[Problem]:
    """Return the problems, with those that the questions lead to."""
    for finding in findings:
        if isinstance(finding, LinearizabilityCheck):
            yield from finding.problems()
        else:
            yield finding


def group_by_key(calls: Iterable[Call], functions: Container[str]) -> dict[str, list[Call]]:
    """Return the calls of some functions by the object that they were made on."""
    found: dict[str, list[Call]] = {}
    for call in calls:
        if call.f in functions:
            found.setdefault(call.key, []).append(call)
    return found


def run_check(
    calls: Sequence[Call], check_records: Callable[..., Iterable[History] | None], *arguments: Any
) -> Iterable[Finding]:
    """Run a check of `raftcoord.testing`, which may leave histories to be searched."""
    try:
        for what, model, operations in check_records(*arguments) or ():
            yield LinearizabilityCheck(what=what, model=model, operations=operations, calls=calls)
    except Violation as error:
        yield Problem(what=error.invariant, text=error.text)
