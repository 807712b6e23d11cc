"""The CLI, the HTTP gateway and Celery, each as a real process that works through a leader kill."""

import contextlib
import subprocess
import sys

import pytest

from benchmarks.tasks.app import make_app
from benchmarks.tasks.brokers import Broker, Program
from raftcoord import LocalCluster
from tests.support.celery_apps import app_at
from tests.support.gateway_process import GatewayProcess

WAIT_S = 120


@pytest.fixture
def cluster():
    with LocalCluster(3) as cluster:
        yield cluster


def test_cli_reads_a_queue_item_after_a_leader_kill(cluster):
    command = [sys.executable, "-m", "raftcoord.cli", "--address", cluster.address, "queue"]
    subprocess.run([*command, "put", "jobs", "17"], check=True, timeout=WAIT_S)
    cluster.kill(cluster.leader(WAIT_S))
    assert subprocess.check_output([*command, "get", "jobs"], text=True, timeout=WAIT_S) == "17\n"


def test_celery_worker_returns_results_before_and_after_a_leader_kill(cluster, tmp_path):
    with app_at(cluster.address, make_app) as app:
        broker = Broker(app.conf.broker_url, cluster.address)
        worker = Program(broker, tmp_path / "log", "worker", "--pool=threads", NOTES=str(tmp_path / "notes"))
        with contextlib.closing(worker):
            assert app.tasks["add"].delay(1, 2).get(WAIT_S) == 3
            cluster.kill(cluster.leader(WAIT_S))
            assert app.tasks["add"].delay(3, 4).get(WAIT_S) == 7


def test_gateway_keeps_counting_after_a_leader_kill(cluster):
    with GatewayProcess(cluster.address) as gateway:
        assert gateway.ok("variable/add", {"name": "visits"})["value"] == 1
        cluster.kill(cluster.leader(WAIT_S))
        assert gateway.ok("variable/add", {"name": "visits"})["value"] == 2
