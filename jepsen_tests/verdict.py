"""From a history to a verdict: VALID, INVALID or UNKNOWN.

INVALID   a promise is broken: a workload's check failed, a replica ended by itself, replicas differ, or a
          client no longer found them.
UNKNOWN   nothing is known to be broken, but the run proves too little: a search came to no end, a fault had
          no effect, a function never succeeded, hardly anything did, what is left could not be read, or the
          run itself failed.
VALID     everything was checked, and holds. Only this passes.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Final

from jepsen_tests.backups import Backup, check_backup
from jepsen_tests.external_checkers import HOLDS, NOT_INSTALLED, REFUTED
from jepsen_tests.final_calls import check_locks_released, final_read_failures
from jepsen_tests.history import NEMESIS, Call, Event, calls_of
from jepsen_tests.workloads import WORKLOADS
from jepsen_tests.workloads.workload import Problem, resolve_findings

VALID: Final = "VALID"
INVALID: Final = "INVALID"
UNKNOWN: Final = "UNKNOWN"
_AFTER_FAULT_S: Final = 5.0
_KILLS: Final = frozenset({"kill", "power", "restarts"})  # families
_START_S: Final = 5.0  # on a slow machine
STRANDED_MAX_S: Final = 15
# In healthy runs calls succeed in more than 85 % of all seconds; on a machine with hardly any time, in 15 %.
SERVED_SHARE_MIN: Final = 0.15
SUCCEEDED_PER_S_MIN: Final = 1.0


@dataclass(slots=True, kw_only=True)
class Fault:
    """One fault as it went, in seconds since the begin of the run.

    Attributes:
        error: "no effect"; or "broken", if it showed that a promise is.
        outage_s: the longest time without an answer, from its begin until a few seconds after its end, or
            until the next fault.
    """

    name: str
    start_s: float
    end_s: float
    text: str
    error: str = ""
    outage_s: float = 0.0

    @property
    def family(self) -> str:
        return self.name.partition(":")[0]


@dataclass(slots=True, kw_only=True)
class Analysis:
    """What a history says.

    Attributes:
        problems: what is broken, or could not be decided.
        doubts: why the run proves less than it should.
        counts: of calls, by function and type.
        judges: what other checkers say.
    """

    verdict: str
    problems: list[Problem]
    doubts: list[str]
    faults: list[Fault]
    counts: dict[str, dict[str, int]]
    calls: list[Call] = field(repr=False)
    external_verdicts: Mapping[str, str]
    checked_in_s: float = 0.0


def check_history(
    workload: str,
    events: Sequence[Event],
    findings: Iterable[str] = (),
    doubts: Iterable[str] = (),
    time_limit_s: float = math.inf,
    restored: Iterable[tuple[Backup, Sequence[Call]]] = (),
    external_verdicts: Mapping[str, str] | None = None,
) -> Analysis:
    """Judge a run.

    Args:
        findings: what the run saw beside the history, each of which makes it INVALID.
        doubts: likewise, each of which makes it UNKNOWN.
        time_limit_s: for how long clients called.
        restored: each backup, with the calls on the cluster that was restored from it.
        judges: what other checkers say: see `external_checkers.py`.
    """
    start, external_verdicts = time.monotonic(), external_verdicts or {}
    calls, restored, faults = calls_of(events), list(restored), _faults(events)
    problems = [Problem(what="replicas", text=text) for text in findings]
    problems += [
        Problem(what=name, text=output) for name, output in external_verdicts.items() if REFUTED in output
    ]
    problems += resolve_findings(WORKLOADS[workload].check(calls))
    problems += _find_stranded_clients(calls)
    problems += check_locks_released(calls)
    for backup, answers in restored:
        problems += check_backup(workload, calls, backup, answers)
    problems += [Problem(what=fault.name, text=fault.text) for fault in faults if fault.error == "broken"]
    _measure_outages(faults, calls, time_limit_s)
    counts: dict[str, dict[str, int]] = {}
    for (f, kind), count in sorted(Counter((call.f, call.type) for call in calls).items()):
        counts.setdefault(f, {})[kind] = count
    all_doubts = [*doubts, *final_read_failures(calls), *_check_availability(calls, time_limit_s)]
    all_doubts += [
        f"{backup.name}: {doubt}" for backup, answers in restored for doubt in final_read_failures(answers)
    ]
    all_doubts += [f"{one.name} had no effect: {one.text}" for one in faults if _had_no_effect(one, faults)]
    all_doubts += [
        f"{name}: {output}"
        for name, output in external_verdicts.items()
        if output not in (HOLDS, NOT_INSTALLED) and REFUTED not in output
    ]
    all_doubts += [f"{f} never succeeded" for f, kinds in counts.items() if not kinds.get("ok")]
    if any(problem.is_proven for problem in problems):
        verdict = INVALID
    else:
        verdict = UNKNOWN if problems or all_doubts else VALID
    return Analysis(
        verdict=verdict,
        problems=problems,
        doubts=all_doubts,
        faults=faults,
        counts=counts,
        calls=calls,
        external_verdicts=external_verdicts,
        checked_in_s=time.monotonic() - start,
    )


def _check_availability(calls: Sequence[Call], time_limit_s: float) -> Iterable[str]:
    """Yield a doubt if hardly any call succeeded, or only for a small part of the time.

    Args:
        time_limit_s: infinite if nobody knows. Then the last call tells how long the run was.
    """
    if not calls:
        yield "there are no calls"
        return
    is_known = math.isfinite(time_limit_s)
    length_s = time_limit_s if is_known else max(call.called_at for call in calls) / 1e9
    answers = [call.returned_at / 1e9 for call in calls if call.type == "ok" and call.returned_at is not None]
    times = [at for at in answers if at <= time_limit_s]
    served = len({int(at) for at in times})
    if served < SERVED_SHARE_MIN * length_s:
        yield f"calls succeeded in only {served} of {length_s:.0f} seconds"
    elif is_known and len(times) < SUCCEEDED_PER_S_MIN * length_s:
        yield f"only {len(times)} calls succeeded in {length_s:g} s"


def _find_stranded_clients(calls: Sequence[Call]) -> Iterable[Problem]:
    """Yield the clients that found no replica at last, while others were answered.

    Replicas come, go and move, and each client has to keep track of them.
    """
    called: dict[str, float] = {}
    last_response_s: dict[str, float] = {}
    for call in calls:
        called[call.client] = call.called_at / 1e9
        last_response_s.setdefault(call.client, call.called_at / 1e9)
        if call.returned_at is not None and (call.type == "ok" or call.is_refused):
            last_response_s[call.client] = max(last_response_s[call.client], call.returned_at / 1e9)
    seconds = {int(call.returned_at / 1e9) for call in calls if call.type == "ok" and call.returned_at}
    for client, last_s in last_response_s.items():
        stranded_s = sum(last_s < second < called[client] for second in seconds)
        if stranded_s > STRANDED_MAX_S:
            text = f"{client} was answered until {last_s:.1f} s, and others for {stranded_s} s more"
            yield Problem(what="clients", text=text)


def _faults(events: Iterable[Event]) -> list[Fault]:
    started: dict[str, float] = {}
    faults = []
    for event in events:
        if event["process"] != NEMESIS:
            continue
        name, now_s = event["f"], event["time"] / 1e9
        if event["value"] == "begins":
            started[name] = now_s
            continue
        start_s = started.pop(name)
        error = event.get("error", "")
        faults.append(Fault(name=name, start_s=start_s, end_s=now_s, text=event["value"], error=error))
    return faults


def _measure_outages(faults: Sequence[Fault], calls: Sequence[Call], last_s: float) -> None:
    answers = sorted(call.returned_at / 1e9 for call in calls if call.type == "ok" and call.returned_at)
    starts = [fault.start_s for fault in faults if fault.family != "clients"]
    for fault in faults:
        next_s = min((start_s for start_s in starts if start_s >= fault.end_s), default=last_s)
        until_s = min(fault.end_s + _AFTER_FAULT_S, next_s, last_s)
        fault.outage_s = _longest_gap(answers, fault.start_s, until_s)


def _had_no_effect(fault: Fault, faults: Iterable[Fault]) -> bool:
    """Tell whether a fault had no effect, and none of another family that had one can be the reason.

    Replicas that are killed or paused lose no packets, and those that are parted write nothing. Those that
    were killed need a moment to start.
    """
    return fault.error == "no effect" and not any(
        other.family not in (fault.family, "clients")
        and other.error != "no effect"
        and other.start_s < fault.end_s
        and fault.start_s < other.end_s + _START_S * (other.family in _KILLS)
        for other in faults
    )


def _longest_gap(answers: Iterable[float], start_s: float, end_s: float) -> float:
    """Return the longest time between two answers, within bounds."""
    times = [start_s, *(at for at in answers if start_s < at < end_s), max(start_s, end_s)]
    return max(after - before for before, after in pairwise(times))


def summary(analysis: Analysis) -> dict[str, Any]:
    """Return the figures of a run as plain values."""
    return {
        "verdict": analysis.verdict,
        "operations": len(analysis.calls),
        "counts": analysis.counts,
        "problems": [
            {"what": problem.what, "text": problem.text, "proven": problem.is_proven}
            for problem in analysis.problems
        ],
        "doubts": analysis.doubts,
        "judges": analysis.external_verdicts,
        "faults": [
            {
                "name": fault.name,
                "begin_s": round(fault.start_s, 3),
                "end_s": round(fault.end_s, 3),
                "text": fault.text,
                "error": fault.error,
                "outage_s": round(fault.outage_s, 3),
            }
            for fault in analysis.faults
        ],
        "checked_in_s": round(analysis.checked_in_s, 2),
    }
