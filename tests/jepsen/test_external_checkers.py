"""The input files for Porcupine and Elle, and how their results affect the verdict."""

import json
import shutil
from pathlib import Path

import pytest

from jepsen_tests import external_checkers
from jepsen_tests.external_checkers import (
    elle_transactions,
    porcupine_operations,
    run_external_checkers,
    write_checker_inputs,
)
from jepsen_tests.history import calls_of
from jepsen_tests.verdict import INVALID, UNKNOWN, VALID
from jepsen_tests.workloads import WORKLOADS
from jepsen_tests.workloads.workload import LinearizabilityCheck
from tests.jepsen.history_builder import History

pytestmark = pytest.mark.slow


def questions(workload: str, history: History) -> list[LinearizabilityCheck]:
    findings = WORKLOADS[workload].check(calls_of(history.events))
    return [finding for finding in findings if isinstance(finding, LinearizabilityCheck)]


def registers(last: int) -> History:
    history = History().call("write", 1, 1).call("cas", [1, 2], [1, 2])
    return history.call("write", 3, kind="info", process=2).call("read", None, last)


def locks(begin_s: float) -> History:
    """One client holds the lock from 1 to 5 s, and a second acquires it at `begin_s`."""
    history = History().call("acquire", True, 7, at=(0, 1)).call("release", 7, 7, at=(5, 6))
    history.call("acquire", True, 8, process=2, at=(begin_s, begin_s + 0.5))
    history.call("release", 8, 8, process=2, at=(begin_s + 0.6, begin_s + 0.8))
    history.events.sort(key=lambda event: event["time"])
    return history


def queues(*taken: int) -> History:
    history = History()
    for value in (1, 2, 3):
        history.call("put", [value], [value])
    for value in taken:
        history.call("take", 1, value, process=2)
    return history.call("drain_finally", None, [])


def lists(*read: int) -> History:
    history = History()
    for value in (1, 2):
        step = ["append", "x.a", value]
        history.call("txn", [step], [step])
    return history.call("txn", [["r", "x.a", None]], [["r", "x.a", [*read]]])


def test_porcupine_export_writes_operations_as_json_lines() -> None:
    first, _, unknown, last = map(json.loads, porcupine_operations(questions("register", registers(3))))
    second = 1_000_000_000
    assert first == {
        "history": "x",
        "first": None,
        "client": 1,
        "call": 1 * second,
        "return": 2 * second,
        "f": "Set",
        "arguments": [1],
        "known": True,
        "answer": None,
    }
    assert (last["f"], last["known"], last["answer"]) == ("Get", True, 3)
    assert (unknown["f"], unknown["known"], unknown["return"]) == ("Set", False, None)


def test_elle_export_writes_transactions_as_edn_maps() -> None:
    history = lists(1, 2).call("write", 1, 1)  # not a transaction
    history.call("txn", [["append", "x.b", 5]], [["append", "x.b", 5]], process=2, kind="info")
    history.events.pop()  # its client was killed
    assert [*elle_transactions(history.events)][3:] == [
        '{:index 3, :time 4000000000, :type :ok, :process 1, :f :txn, :value [[:append "x.a" 2]]}',
        '{:index 4, :time 5000000000, :type :invoke, :process 1, :f :txn, :value [[:r "x.a" nil]]}',
        '{:index 5, :time 6000000000, :type :ok, :process 1, :f :txn, :value [[:r "x.a" [1 2]]]}',
        '{:index 6, :time 9000000000, :type :invoke, :process 2, :f :txn, :value [[:append "x.b" 5]]}',
        '{:index 7, :time 9000000000, :type :info, :process 2, :f :txn, :value [[:append "x.b" 5]]}',
    ]


@pytest.mark.parametrize(
    ("script", "output", "verdict"),
    [
        ('echo "$5 \t true"', external_checkers.HOLDS, VALID),
        ('echo "$5 \t false"; exit 1', "false", INVALID),
        ('echo "$5 \t unknown"', "unknown", UNKNOWN),
        ("echo no memory >&2; exit 255", "exit code 255: no memory", UNKNOWN),
        (None, external_checkers.NOT_INSTALLED, VALID),
    ],
)
def test_elle_result_affects_jepsen_verdict(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str | None, output: str, verdict: str
) -> None:
    history = lists(1, 2)
    write_checker_inputs(tmp_path, history.events, [])
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    if script is not None:
        program = tmp_path / external_checkers.ELLE
        program.write_text(f"#!/bin/sh\n{script}\n")
        program.chmod(0o755)
    reported = run_external_checkers(tmp_path)
    assert reported.keys() == {external_checkers.ELLE}
    assert output in reported[external_checkers.ELLE]
    assert history.judged("lists", external_verdicts=reported) == verdict


@pytest.mark.skipif(not shutil.which(external_checkers.PORCUPINE), reason="needs Porcupine")
@pytest.mark.parametrize(
    ("workload", "history", "holds"),
    [
        ("register", registers(2), True),
        ("register", registers(3), True),
        ("register", registers(1), False),  # lost write
        ("lock", locks(5), True),
        ("lock", locks(2), False),  # two holders
        ("queue", queues(1, 2, 3), True),
        ("queue", queues(1, 1, 2), False),  # duplicate delivery
        ("queue", queues(1, 3, 2), False),
    ],
)
def test_porcupine_accepts_only_linearizable_histories(
    tmp_path: Path, workload: str, history: History, holds: bool
) -> None:
    write_checker_inputs(tmp_path, [], questions(workload, history))
    assert (
        run_external_checkers(tmp_path) == {external_checkers.PORCUPINE: external_checkers.HOLDS}
    ) is holds
