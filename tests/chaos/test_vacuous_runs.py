"""A chaos test that has tested nothing fails or warns. The tests in question are in `vacuous.py`."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

VACUOUS = Path(__file__).with_name("vacuous.py")
WARNINGS = [
    "the test never calls `run`",
    "the test opens a socket, .* the call at vacuous.py.* the test went on",
    "best_effort opens a socket, .* the test went on: stub it",
    "consumer .* never completed a call",
    "`until=` was already true",
    "rejected items of queue 'jobs' and acknowledged none",
    r"crash_loop .* crashed with WrongType at vacuous.py:\d+ without any fault",
    "no worker completed a raftcoord call",
    "generator .* never completed a call",
    "a thread of dying_thread .* ended with ZeroDivisionError at vacuous.py",
    "a task of dying_task .* ended with KeyError at vacuous.py",
    "during an import at probing.py:2, probing opens a socket",
    r"cause\('kill', after='never matches'\) never injected its fault",
    "no run injected a fault",
]


def run_pytest(selection: str, *options: str) -> str:
    """Run the selected tests, with warnings that are not errors, and return the output."""
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-W", "default", "--tb=short"]
    command += [str(VACUOUS), "-k", selection, *options]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def test_unsimulated_call_that_is_caught_fails_chaos_test_if_no_work_is_completed() -> None:
    output = run_pytest("catches_refusal")
    assert "3 failed" in output, output
    assert "the workers completed no work" in output
    for actor in ("worker", "call_webhook"):
        pattern = rf"in call_webhook(\n.*){{4}}{actor} opens a socket, which is not simulated: stub it"
        assert re.search(pattern, output), output


def test_vacuous_chaos_tests_warn_once_each_and_sound_test_does_not() -> None:
    output = run_pytest("not catches_refusal")
    assert f"3 passed, 3 deselected, {len(WARNINGS)} warnings" in output, output
    assert [text for text in WARNINGS if not re.search(f"ChaosWarning: .*{text}", output)] == [], output
    # The search runs without any seeds.
    assert "::test_sound_run_does_not_warn: runs: 3, faults injected: 2" in output


def test_replaying_chaos_fault_that_is_never_reached_warns() -> None:
    output = run_pytest("sound", "--raftcoord-fault", "kill@40")
    assert "ChaosWarning: the test never reached the injection point of kill@40" in output
