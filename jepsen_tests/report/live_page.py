"""The report of a live run, for an operator: one sentence, the decisive calls, and a wall-clock timeline."""

import html
import json
from collections import Counter
from collections.abc import Iterable, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, Final, NamedTuple

from jepsen_tests.history import Call
from jepsen_tests.live.timeline import DISCONNECTION, LEADER_CHANGE, OUTAGE, OUTAGE_MIN_S, RESTART
from jepsen_tests.report.charts import Annotations, time_series_charts
from jepsen_tests.report.page import PAGE, bullet_list, call_counts, table, write_html
from jepsen_tests.settings import Settings
from jepsen_tests.verdict import INVALID, UNKNOWN, Analysis, Fault
from jepsen_tests.workloads import WORKLOADS
from jepsen_tests.workloads.workload import Problem

NO_FAULT_SEEN: Final = "no fault was seen, so this run says nothing about fault tolerance"
_PROBLEMS_MAX: Final = 5
_CALLS_MAX: Final = 12
_VALUE_CHARS_MAX: Final = 100
# What a violated invariant means. Other problems are named after their object.
_MEANINGS: Final = {
    "barriers": "A client passed a barrier alone",
    "clients": "A client lost the cluster while other clients were served",
    "deliveries are counted": "A queue miscounted an item's deliveries",
    "fences grow": "A fencing token did not increase",
    "items are conserved": "A queue lost, repeated or invented an item",
    "leases": "A semaphore had too many leases",
    "locks": "The cluster forgot a lock that it had granted",
    "locks are released": "A lock outlived its holder's session",
    "lost sessions": "A session was used after it was reported lost",
    "negative results": "A wait timed out although its object was ready",
    "one holder": "A lock or semaphore had too many holders",
    "topics": "A topic lost, repeated or reordered a message",
}


class WallClock(NamedTuple):
    """Converts seconds since the start of a run to the local time of day."""

    started_at: float

    def at(self, elapsed_s: float, decimals: int = 0) -> str:
        text = datetime.fromtimestamp(self.started_at + elapsed_s).astimezone().strftime("%H:%M:%S.%f")
        return text[: 9 + decimals].rstrip(".")

    def __str__(self) -> str:
        return datetime.fromtimestamp(self.started_at).astimezone().strftime("%Y-%m-%d %H:%M:%S %Z")


def headline(analysis: Analysis, clock: WallClock) -> str:
    """Return the outcome of a run in one sentence."""
    if analysis.verdict == INVALID:
        return _describe(_by_importance(analysis.problems)[0], clock)
    if analysis.verdict == UNKNOWN:
        reasons = [*analysis.doubts, *(f"the check of {one.what} was undecided" for one in analysis.problems)]
        return _sentence(f"the run is inconclusive: {reasons[0]}")
    if not analysis.faults:
        return f"No guarantee was violated, but {NO_FAULT_SEEN}."
    return f"No guarantee was violated through {_summary(analysis.faults)}."


def write_live_page(directory: Path, settings: Settings, clock: WallClock, analysis: Analysis) -> None:
    """Write the report of a live run."""
    # The pause before the final read would look like an outage.
    charted = [call for call in analysis.calls if not call.is_final]
    styles = {OUTAGE: "outage", LEADER_CHANGE: "leader"}
    body = [
        f'<h1 class="{analysis.verdict}">{analysis.verdict}</h1>',
        f'<p class="headline">{html.escape(analysis.headline)}</p>',
        f"<p>{len(analysis.calls):,} calls in {settings.time_limit_s:g} s from {clock}, on "
        f"{html.escape(WORKLOADS[settings.workload].description)}.</p>",
        *_problems(_by_importance(analysis.problems), clock),
        bullet_list("What could not be checked", analysis.doubts),
        "<h2>Timeline</h2>",
        _timeline(analysis.faults, clock),
        time_series_charts(
            charted, analysis.faults, Annotations(clock.at, styles, f"{DISCONNECTION} or {RESTART}")
        ),
        *call_counts(analysis),
        f"<p>Namespace: <code>{html.escape(settings.namespace)}</code></p>",
        f"<pre>{html.escape(settings.command)}</pre>",
    ]
    write_html(directory / PAGE, f"{analysis.verdict}: {settings.name}", body)


def _by_importance(problems: Iterable[Problem]) -> list[Problem]:
    """Sort proven problems first. Among them, a split brain explains the rest, and so may a lost write."""

    def rank(problem: Problem) -> tuple[bool, bool, bool, float, bool]:
        lost_at = _lost_at_s(problem)
        return (
            not problem.is_proven,
            problem.what != "replicas",
            lost_at is None,
            lost_at or 0,
            not problem.calls,
        )

    return sorted(problems, key=rank)


def _lost_at_s(problem: Problem) -> float | None:
    """Return when the lost write was acknowledged, or None if no acknowledged write was lost."""
    lost = problem.lost
    return None if lost is None or lost.returned_at is None else lost.returned_at / 1e9


def _written_at_s(write: Call) -> float:
    """Return when a write was acknowledged or, if its outcome is unknown, sent."""
    return (write.returned_at or write.called_at) / 1e9


def _describe(problem: Problem, clock: WallClock) -> str:
    if not problem.is_proven:
        return f"The check of {problem.what} was inconclusive."
    if problem.what == "replicas":
        return _sentence(problem.text)
    if (lost_at_s := _lost_at_s(problem)) is not None:
        return f"A write acknowledged at {clock.at(lost_at_s)} was lost."
    if problem.stale:
        observer, source = problem.stale
        at = clock.at(observer.called_at / 1e9)
        return f"A read at {at} returned a stale value, written at {clock.at(_written_at_s(source))}."
    meaning = _MEANINGS.get(problem.what, f"The results of the calls on {problem.what} contradict each other")
    last_s = max((call.called_at / 1e9 for call in problem.calls), default=None)
    return f"{meaning}." if last_s is None else f"{meaning} at {clock.at(last_s)}."


def _problems(problems: Sequence[Problem], clock: WallClock) -> Iterable[str]:
    if any(problem.is_proven for problem in problems):
        yield "<h2>Decisive calls</h2>"
    elif problems:
        yield "<h2>Inconclusive checks</h2>"
    for problem in problems[:_PROBLEMS_MAX]:
        yield f"<h3>{html.escape(_describe(problem, clock))}</h3>"
        calls = sorted(problem.calls, key=lambda call: call.called_at)[-_CALLS_MAX:]
        if calls:
            yield table(("sent", "completed", "call", "result"), [_row(one, problem, clock) for one in calls])
        yield f"<details><summary>Checker output</summary><pre>{html.escape(problem.text)}</pre></details>"
    if len(problems) > _PROBLEMS_MAX:
        yield f"<p>results.json has all {len(problems):,} problems.</p>"


def _row(call: Call, problem: Problem, clock: WallClock) -> tuple[str, str, str, str]:
    if call.type == "fail" and (call.error or "").endswith(" is not set"):  # a result, although it is raised
        result = "found it unset"
    elif call.type != "ok":
        result = "outcome unknown" if call.type == "info" else call.error or "failed"
    elif call.result is None or (
        call.result == call.value and call.f != "add"
    ):  # it only repeats the argument
        result = "acknowledged"
    else:
        result = f"returned {_shorten(call.result)}"
    if problem.stale and call is problem.stale[0]:
        result += f"; it found the value written at {clock.at(_written_at_s(problem.stale[1]), 3)}"
    arguments = [call.key] if call.value is None else [call.key, _shorten(call.value)]
    return (
        clock.at(call.called_at / 1e9, 3),
        "never" if call.returned_at is None else clock.at(call.returned_at / 1e9, 3),
        f"{call.f}({', '.join(arguments)})",
        result + ", and was then lost" * (call is problem.lost and call.type == "ok"),
    )


def _timeline(faults: Sequence[Fault], clock: WallClock) -> str:
    if not faults:
        return f"<p>{_sentence(NO_FAULT_SEEN)}</p>"
    rows = [
        (
            f"{clock.at(one.start_s, 1)} to {clock.at(one.end_s, 1)}",
            one.name,
            one.text,
            f"{one.outage_s:.1f} s" if one.outage_s else "",
        )
        for one in faults
    ]
    return (
        f"<p>Observed: {_summary(faults)}. An outage is at least {OUTAGE_MIN_S:g} s without a successful "
        "call. Leader changes and restarts happened within the times shown.</p>"
        + table(("when", "event", "details", "longest gap in service"), rows)
    )


def _summary(faults: Sequence[Fault]) -> str:
    """Return a phrase such as "2 leader changes and 1 outage (3.2 s)"."""
    counts = Counter(fault.name for fault in faults if fault.name != OUTAGE)
    outages = [fault.outage_s for fault in faults if fault.name == OUTAGE]
    parts = [f"{count} {name}{'s' * (count > 1)}" for name, count in counts.items()]
    if len(outages) > 1:
        parts.append(f"{len(outages)} outages (longest: {max(outages):.1f} s)")
    elif outages:
        parts.append(f"1 outage ({outages[0]:.1f} s)")
    return " and ".join(filter(None, (", ".join(parts[:-1]), parts[-1])))


def _shorten(value: Any) -> str:
    text = json.dumps(value)
    return text if len(text) <= _VALUE_CHARS_MAX else f"{text[:_VALUE_CHARS_MAX]}…"


def _sentence(text: str) -> str:
    """Capitalize a message. One that ends with a command gets no full stop, so that it can be copied."""
    return text[0].upper() + text[1:] + "." * (not text.endswith("--force"))
