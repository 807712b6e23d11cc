"""A builder for hand-written histories."""

from typing import Any

from jepsen_tests.history import Call, Event, calls_of
from jepsen_tests.verdict import check_history
from jepsen_tests.workloads import WORKLOADS
from jepsen_tests.workloads.workload import resolve_findings

S = 1_000_000_000


class History:
    """A history whose calls are sequential, unless a test passes overlapping times with `at`."""

    def __init__(self) -> None:
        self.events: list[Event] = []
        self._now = 0

    def call(
        self,
        f: str,
        value: Any,
        answer: Any = None,
        *,
        key: str = "x",
        process: int = 1,
        kind: str = "ok",
        error: str = "",
        at: tuple[float, float] | None = None,
        client: str = "",
        retried: bool = False,
    ) -> History:
        begin, end = (self._now + S, self._now + 2 * S) if at is None else (int(at[0] * S), int(at[1] * S))
        self._now = max(self._now, end)
        who = {"process": process, "f": f, "key": key, "client": client or f"{process}:aio"}
        self.events.append({**who, "type": "invoke", "value": value, "time": begin})
        reported = {"session": 10 + process, "retried": retried} | ({"error": error} if error else {})
        self.events.append({**who, "type": kind, "value": answer, "time": end, **reported})
        return self

    def judged(self, workload: str, **more: Any) -> str:
        events = sorted(self.events, key=lambda event: event["time"])
        return check_history(workload, events, **more).verdict


def calls(history: History) -> list[Call]:
    return calls_of(sorted(history.events, key=lambda event: event["time"]))


def assert_problem(workload: str, history: History, expected: str | None) -> None:
    """Assert that the checker finds one violation whose text contains `expected`, or none."""
    problems = list(resolve_findings(WORKLOADS[workload].check(calls(history))))
    found = [(problem.is_proven, expected is not None and expected in problem.text) for problem in problems]
    assert found == ([] if expected is None else [(True, True)]), problems
