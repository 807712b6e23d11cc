"""The workload interface: client operations, and a checker for the history that they produce."""

import re
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeAlias

from jepsen_tests.clients.worker import Worker
from jepsen_tests.history import Call
from raftcoord.testing.linearizability import Model, Operation, Verdict, check
from raftcoord.testing.world.violation import Violation
from simulator.records import History

STEPS_MAX = 1_000_000


@dataclass(slots=True, kw_only=True)
class Problem:
    """A violation, or a check that could not be decided.

    Attributes:
        is_proven: False if the check was inconclusive.
        calls: the calls that show the problem, for the report's timeline.
        lost: the acknowledged write that was lost, if that is the problem.
        stale: the call that found an overwritten value, and the call that wrote that value.
    """

    what: str
    text: str
    is_proven: bool = True
    calls: list[Call] = field(default_factory=list)
    lost: Call | None = None
    stale: tuple[Call, Call] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class LinearizabilityCheck:
    """One object's history, to be checked for linearizability against a model.

    `problems` runs the built-in checker. Porcupine gets the same operations; see `external_checkers.py`.

    Attributes:
        calls: the calls from which `operations` were derived.
        diagnose: replaces a violation's calls with the few that prove it, if it can find them.
    """

    what: str
    model: Model
    operations: Sequence[Operation]
    calls: Sequence[Call]
    diagnose: Callable[[Problem, Sequence[Call]], Problem] | None = None

    def problems(self) -> Iterable[Problem]:
        """Search for a linearization, and yield a problem if none is found."""
        result = check(self.model, self.operations, steps_max=STEPS_MAX)
        if result.verdict is not Verdict.LINEARIZABLE:
            call_times = {operation.call_at for operation in (*result.longest[-6:], *result.blocked)}
            problem = Problem(
                what=self.what,
                text=result.explain(),
                is_proven=result.verdict is Verdict.NOT_LINEARIZABLE,
                calls=[call for call in self.calls if call.called_at / 1e9 in call_times],
            )
            yield self.diagnose(problem, self.calls) if self.diagnose and problem.is_proven else problem


Finding: TypeAlias = Problem | LinearizabilityCheck


class Workload(Protocol):
    """A workload, exported as `WORKLOAD` by a module in this package.

    Attributes:
        description: a phrase for the report.
    """

    description: str

    async def step(self, worker: Worker) -> None:
        """Make one call, or a few related calls."""

    async def final_read(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        """Read the remaining state after all faults are healed.

        Args:
            keys: every object name that was used, grouped by function (`f`).
        """

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        """Check a history. Anything that needs a search is returned as a `LinearizabilityCheck`."""


def resolve_findings(findings: Iterable[Finding]) -> Iterable[Problem]:
    """Run each `LinearizabilityCheck` in `findings`, and yield all problems."""
    for finding in findings:
        if isinstance(finding, LinearizabilityCheck):
            yield from finding.problems()
        else:
            yield finding


def group_by_key(calls: Iterable[Call], functions: Container[str]) -> dict[str, list[Call]]:
    """Return the calls to `functions`, grouped by object name."""
    found: dict[str, list[Call]] = {}
    for call in calls:
        if call.f in functions:
            found.setdefault(call.key, []).append(call)
    return found


def run_check(
    calls: Sequence[Call], check_records: Callable[..., Iterable[History] | None], *arguments: Any
) -> Iterable[Finding]:
    """Run a `raftcoord.testing` checker, and yield its violation or the histories that it leaves to
    search.
    """
    try:
        for what, model, operations in check_records(*arguments) or ():
            yield LinearizabilityCheck(what=what, model=model, operations=operations, calls=calls)
    except Violation as error:
        call_times = set(re.findall(r"(\d+\.\d{4})\.\.", error.text))  # as a `Record` prints them
        named = [call for call in calls if f"{call.called_at / 1e9:.4f}" in call_times]
        yield Problem(what=error.invariant, text=error.text, calls=named)
