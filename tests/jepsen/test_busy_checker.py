"""The `busy` workload's checker, on hand-written histories."""

import pytest

from jepsen_tests.__main__ import main
from jepsen_tests.backups import Backup, check_backup
from jepsen_tests.history import calls_of
from jepsen_tests.workloads import WORKLOADS
from tests.jepsen.history_builder import History, S

pytestmark = pytest.mark.slow


def paused(*, until_s=5.0, believes=True, releases=True, grace_s=0):
    """Return a history whose holder pauses from 2 s on, with a TTL of 1 s and fencing token 7."""
    history = History().call("acquire", False, 7, at=(1, 1.1))
    value = {"fence": 7, "fault": "none", "ttl_s": 1, "grace_s": grace_s}
    lost = {"kind": "fail", "error": "Refused: the lock was lost"}
    history.call("pause", value, until_s, at=(2, until_s + 0.5), **({} if believes else lost))
    lost = {"kind": "info", "error": "LockLost: the session ended"}
    return history.call("release", 7, 7, at=(6, 6.1), **({} if releases else lost))


def calls(history):
    return calls_of(sorted(history.events, key=lambda event: event["time"]))


def violations(history):
    return [problem.text for problem in WORKLOADS["busy"].check(calls(history)) if problem.is_proven]


@pytest.mark.parametrize(
    ("holder", "verdict"),
    [
        ({}, "VALID"),
        ({"until_s": 2.9}, "UNKNOWN"),
        ({"believes": False, "releases": False}, "UNKNOWN"),
        ({"releases": False}, "UNKNOWN"),
    ],
)
def test_busy_run_is_valid_only_if_lock_outlasted_pause_beyond_ttl(holder, verdict):
    history = paused(**holder).call("acquire", False, 8, process=2).call("release", 8, 8, process=2)
    assert history.judged("busy") == verdict


@pytest.mark.parametrize(
    ("holder", "key", "granted_s", "is_violation"),
    [
        ({}, "x", 4.9, True),
        ({}, "x", 5.1, False),  # after the holder looked, although before its look was recorded
        ({}, "another", 4.9, False),
        ({"believes": False}, "x", 4.9, False),
        ({"grace_s": 1}, "x", 4.1, False),
        ({"grace_s": 1}, "x", 3.9, True),
    ],
)
def test_busy_checker_finds_holder_that_believes_in_regranted_lock(holder, key, granted_s, is_violation):
    history = paused(releases=False, **holder).call("acquire", True, 8, key=key, process=2, at=(3, granted_s))
    found = violations(history)
    assert ["still believed in fencing token 7" in text for text in found] == [True] * is_violation


def test_busy_checker_finds_lock_granted_during_hold_that_was_released():
    assert violations(
        paused(until_s=3.5)
        .call("acquire", True, 8, process=2, at=(4, 5))
        .call("release", 8, 8, process=2, at=(5.1, 5.2))
    )


def test_busy_checker_needs_no_pause_before_backup():
    backup = Backup(name="restored-0", begun_at=2 * S, ended_at=3 * S)
    assert not list(check_backup("busy", calls(paused()), backup, []))


def test_busy_workload_stays_out_of_mixed_and_live_runs(capsys):
    assert not list(WORKLOADS["mixed"].check([]))
    with pytest.raises(SystemExit):
        main(["live", "--workload", "busy"])
    assert "invalid choice: 'busy'" in capsys.readouterr().err
