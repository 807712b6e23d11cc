"""The demo's probe measures the failover even if its own call is the last to complete."""

import threading
import time

import pytest

from raftcoord import LocalCluster, Variable
from raftcoord.demo.probe import Probe

pytestmark = pytest.mark.slow


def test_demo_failover_probe_includes_in_flight_call(monkeypatch: pytest.MonkeyPatch) -> None:
    calling, paused, set_value = threading.Event(), threading.Event(), Variable.set

    def set_once_paused(variable, value):
        if value > 0:  # as in the demo, an earlier call has completed
            calling.set()
            paused.wait()
        set_value(variable, value)

    monkeypatch.setattr(Variable, "set", set_once_paused)
    with LocalCluster(1) as cluster, Probe(cluster.address) as probe:
        assert calling.wait(60)
        cluster.pause(0)
        paused.set()
        asked_at = time.monotonic()
        resume = threading.Timer(0.3, cluster.resume, [0])
        resume.start()
        # No call has completed since `asked_at`, so the result must wait for the blocked call.
        assert 0.2 < probe.longest_call_s(asked_at) < 30
        resume.join()


def test_demo_failover_probe_reports_infinity_after_failure() -> None:
    with LocalCluster(1) as cluster, Probe(cluster.address) as probe:
        assert probe.longest_call_s(time.monotonic()) < 30
        cluster.kill(0)
        assert probe.longest_call_s(time.monotonic()) == pytest.approx(float("inf"))
