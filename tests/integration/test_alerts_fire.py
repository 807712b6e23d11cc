"""In a real Prometheus, each injected fault fires exactly its own alert, which resolves with the fault."""

import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import yaml

from raftcoord import Client, Queue
from tests.integration.monitored_cluster import CLUSTER, PROMETHEUS, SCRAPE_S, SECRET, Monitored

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


# A replica on which a failing queue is stalled after a second instead of a minute.
IMPATIENT_REPLICA = """
import runpy
from raftcoord.objects.queue.replica import summary
summary.STALLED_MS = 1000
runpy.run_module("raftcoord.server", run_name="__main__")
"""
WORKER = """
import signal, sys, time, raftcoord
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with raftcoord.Client(sys.argv[1], session_ttl=60), raftcoord.Queue("deploy").claim_many(10) as claims:
    print(len([claim.value for claim in claims]), flush=True)
    while True:  # Python can miss a signal that arrives just before a blocking call
        time.sleep(0.1)
"""


@needs_prometheus
def test_prometheus_alerts_for_failing_jobs_but_not_for_a_finished_batch_or_a_deploy(tmp_path: Path) -> None:
    script = tmp_path / "replica.py"
    script.write_text(IMPATIENT_REPLICA, "utf-8")
    stalled = 'ALERTS{alertname="RaftcoordQueueStalled", alertstate="firing", queue=~"%s"}'
    with (
        Monitored(tmp_path, script=str(script), metrics_queues="batch,deploy,failing,jobs") as site,
        Client(site.address, session_ttl=60, set_as_default=False) as client,
    ):
        batch = Queue("batch", client=client, deliveries_max=2, dead_letter=False, retry_delay="1s")
        batch.put_many(range(20))
        with batch.claim_many(20) as claims:
            for claim in claims:
                claim.nack() if claim.value % 4 == 0 else claim.ack()
        for _ in range(5):
            batch.claim().nack()

        Queue("deploy", client=client, deliveries_max=5, dead_letter=False, retry_delay="1h").put_many(
            range(10)
        )
        command = [sys.executable, "-c", WORKER, site.address]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
            assert worker.stdout.readline() == b"10\n"
            worker.terminate()
            assert worker.wait() == 0

        failing = Queue(
            "failing", client=client, deliveries_max=1, dead_letter=False
        )  # last, so the others would alert first
        failing.put_many(range(5))
        for _ in range(5):
            failing.claim().nack()
        site.until_series(stalled % "failing")
        assert site.series(stalled % "batch|deploy") == {}
        failing.put(5)
        failing.claim().ack()
        site.until_series(f"absent({stalled % '.+'})")

        page = (CLUSTER.parent / "docs/operations/monitoring.md").read_text("utf-8")
        [keda] = map(yaml.safe_load, re.findall(r"(?s)```yaml\n(.*?)```", page))
        jobs = Queue("jobs", client=client)
        jobs.put_many(range(500), delay="14d")
        jobs.put_many(range(7))
        with jobs.claim_many(3):
            site.until_series(f"{keda['spec']['triggers'][0]['metadata']['query']} == 7")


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
