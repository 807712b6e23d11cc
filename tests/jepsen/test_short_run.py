"""One short Jepsen-style run for the quick suite. It uses loopback, so it needs no root."""

import sys

import pytest

from jepsen_tests.run import run
from jepsen_tests.settings import Settings


@pytest.mark.skipif(sys.platform != "linux", reason="the Jepsen-style suite runs on Linux")
def test_locks_stay_exclusive_while_replicas_are_killed(tmp_path):
    settings = Settings(workload="lock", nemesis=("kill",), time_limit_s=6, clients=3, rate=60, seed=213)
    analysis = run(settings, tmp_path, with_network=False, report_progress=lambda line: None)
    assert analysis.verdict == "VALID", (analysis.problems, analysis.doubts)
    assert any(fault.name.startswith("kill") and not fault.error for fault in analysis.faults)
