"""In a real Prometheus, each injected fault fires exactly its own alert, which resolves with the fault."""

from __future__ import annotations

import signal
import time
from pathlib import Path

import pytest

from raftcoord import Client, Queue
from tests.integration.monitored_cluster import PROMETHEUS, SCRAPE_S, SECRET, Monitored

pytestmark = pytest.mark.slow

needs_prometheus = pytest.mark.skipif(PROMETHEUS is None, reason="prometheus is missing (Debian: prometheus)")


@needs_prometheus
def test_prometheus_alerts_fire_on_fault_and_resolve_after_it(tmp_path: Path) -> None:
    with Monitored(tmp_path, metrics_queues="jobs") as site:
        leader = site.leader()
        site.until_firing()
        with Client(site.address, set_as_default=False) as client:
            jobs = Queue("jobs", client=client)
            jobs.put(1)
            site.until_firing("RaftcoordQueueIdle")
            jobs.get()
            site.until_firing()
        one, another = (name for name in site.clients if name != leader)
        site.stop(one)
        site.until_firing("RaftcoordReplicaDown")
        site.stop(another)
        site.until_firing("RaftcoordNoLeader")
        site.start(one)
        site.start(another)
        site.until_firing()


@needs_prometheus
def test_secret_rotation_fires_no_prometheus_alert(tmp_path: Path) -> None:
    """Rotating the secret takes two rolling restarts. Here almost every restart hits the leader."""
    new = SECRET[::-1]
    term_changes = "changes((max(raftcoord_term))[10m:1s])"
    with Monitored(tmp_path) as site:
        site.until_connected()
        for settings in ({"secret": new, "secret_old": SECRET}, {"secret": new}):
            left = set(site.clients)
            while left:
                leader = site.leader()
                name = leader if leader in left else min(left)
                left.remove(name)
                seen = site.until_series(term_changes)[""]
                site.stop(name, signal.SIGTERM)
                if name == leader:  # if it restarted first, it could win the election
                    site.until_series(f"{term_changes} > {seen} and on () raftcoord_ready_leader == 1")
                site.start(name, **settings)
                time.sleep(3 * SCRAPE_S)  # let Prometheus see the new leader
                site.until_connected()  # or a slow start leaves `RaftcoordReplicaDown` pending
                assert "RaftcoordLeaderChanges" not in site.firing()
        assert site.series(term_changes)[""] > 3  # since the first restart
        time.sleep(3 * SCRAPE_S)  # the rules' windows still count the last samples of a slow start
        site.until_firing()
        end = time.monotonic() + 5
        while time.monotonic() < end:
            assert site.firing() == set()
            time.sleep(0.5)
