"""What an everyday mishap costs, for every way to consume a queue, with a delivery limit and no poison job.

Afterward, the worker must be alive, use all its slots, and make about as many requests per job as before.
`test_queue_consumer_table.py` has the same consumers. Here, each has its own replica, which counts requests.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import dramatiq
import pytest
from celery import Celery

import raftcoord.celery  # noqa: F401
from raftcoord import Admin, Client, LocalCluster, Queue
from raftcoord.local.ports import ReservedPort
from raftcoord.server.ops.http_server import METRICS_CACHE_S
from tests.support.mishap_workers import HELD, NAMESPACE, QUEUE, SLOTS
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
# How many jobs a busy worker holds, and how many of them it runs.
CAPACITIES = {
    **dict.fromkeys(["single", "loop", "ack_with_next", "cli"], (1, 1)),
    **dict.fromkeys(["prefetch", "batch", "group"], (HELD, 1)),
    **dict.fromkeys(["celery", "celery_threads", "dramatiq"], (HELD, SLOTS)),
}
# Acknowledgments and checks are left out, because their number depends on timing.
REQUESTS = re.compile(
    r'^raftcoord_operations_total\{.*"queue_(?:claim|claim_\w+|unclaim|nack)".*\} (\S+)', re.M
)
EXTRA_REQUESTS_MAX = HELD + 2  # with unlucky timing, a broker claims separately for each job that ends


def for_each_consumer(function):
    with ThreadPoolExecutor(len(CAPACITIES)) as pool:
        results = {name: pool.submit(function, name) for name in CAPACITIES}
    if errors := {name: result.exception() for name, result in results.items() if result.exception()}:
        raise ExceptionGroup(f"failed consumers: {', '.join(errors)}", list(errors.values()))


@pytest.fixture(scope="module")
def replicas():
    """A cluster and its metrics URL for each consumer."""

    def start(name):
        port = stack.enter_context(contextlib.closing(ReservedPort()))
        cluster = stack.enter_context(LocalCluster(1, ops_listen=port.address))
        started[name] = cluster, f"http://{port.address}/metrics"

    started = {}
    with contextlib.ExitStack() as stack:
        for_each_consumer(start)
        yield started


class Cell:
    """One consumer's worker process and queue. The queue is paused between the steps of a test."""

    def __init__(self, name, cluster, metrics_url, client, directory, settings):
        self.name, self.cluster, self.metrics_url = name, cluster, metrics_url
        self.directory, self.settings = directory, settings
        self.held, self.slots = CAPACITIES[name]
        self.scraped_at = time.monotonic()
        self.queue = Queue(QUEUE, client=client)
        self.queue.delete()
        self.queue.configure(deliveries_max=5, dead_letter=False, retry_delay=0)
        self.queue.pause()
        directory.mkdir()
        self.start_worker()

    def start_worker(self):
        arguments = self.name, self.cluster.address, self.directory, *self.settings
        with (self.directory / "log").open("ab") as log:
            self.worker = subprocess.Popen(
                [sys.executable, "-m", "tests.support.mishap_workers", *arguments],
                stdout=log,
                stderr=log,
                cwd=ROOT,
                env={**os.environ, "C_FORCE_ROOT": "1"},
                start_new_session=True,
            )

    def kill_worker(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.worker.pid, signal.SIGKILL)
        self.worker.wait()

    def put(self, count):
        if self.name.startswith("celery"):
            with (
                Celery(broker=f"raftcoord://{self.cluster.address}/{NAMESPACE}", set_as_current=False) as app,
                app.connection().connect().client as connection,
                contextlib.closing(connection.transport.raftcoord),
            ):
                for _ in range(count):
                    app.send_task("job", connection=connection)
        else:
            self.queue.put_many(dramatiq.Message("celery", "job", (), {}, {}).encode() for _ in range(count))

    def requests(self):
        time.sleep(max(0, self.scraped_at + METRICS_CACHE_S - time.monotonic()))
        with urllib.request.urlopen(self.metrics_url, timeout=60) as response:
            self.scraped_at = time.monotonic()
            return sum(map(float, REQUESTS.findall(response.read().decode())))

    def occupy_worker(self):
        """Deliver jobs that do not end yet, and check that they fill the worker."""

        def usage():
            assert self.worker.poll() is None, (self.directory / "log").read_text()
            return len(self.queue.claimed()), (self.directory / "runs").read_text().count("\n")

        (self.directory / "open").unlink(missing_ok=True)
        (self.directory / "runs").write_text("")
        self.queue.resume()
        assert eventually(lambda: usage() == (self.held, self.slots)), f"(held, running) is {usage()}"

    def end_jobs(self):
        (self.directory / "open").touch()

    def wait_until_requeued(self):
        assert eventually(lambda: self.queue.unfinished() == self.queue.qsize())

    def requests_to_empty_queue(self):
        before = self.requests()
        self.occupy_worker()
        self.end_jobs()
        assert eventually(lambda: not self.queue.unfinished())
        self.queue.pause()
        return self.requests() - before


# Mishaps. Each strikes a worker that holds as many jobs as it can.


def killed_worker(cell):
    cell.kill_worker()
    Admin(cell.cluster.address).end_session(cell.queue.claimed()[0].session_id)  # instead of the TTL
    cell.start_worker()


def deploy(cell):
    cell.worker.terminate()
    time.sleep(0.5)
    cell.end_jobs()
    assert cell.worker.wait(60) == 0
    cell.start_worker()


@contextlib.contextmanager
def outage(cell, seconds):
    cell.cluster.pause(0)
    try:
        yield
        time.sleep(seconds)
    finally:
        cell.cluster.resume(0)


def short_outage(cell):
    with outage(cell, 3):
        cell.end_jobs()


def long_outage(cell):
    with outage(cell, 5.5):
        pass  # the jobs outlast the session, or the frozen replica would find their acknowledgments later
    cell.end_jobs()


def failed_batch(cell):
    (cell.directory / "fail").touch()
    cell.end_jobs()
    cell.wait_until_requeued()
    (cell.directory / "fail").unlink()


# The worker's session TTL, and the timeout of its claims. Even a plain loop times out once its session ends.
SETTINGS = {
    killed_worker: ["2m"],
    deploy: ["2m"],
    short_outage: ["2m", "1s"],
    long_outage: ["5s"],
    failed_batch: ["2m"],
}


@pytest.mark.parametrize("mishap", SETTINGS)
def test_mishap_leaves_every_consumer_as_fast_as_before(replicas, tmp_path, mishap):
    def check(name):
        cluster, metrics_url = replicas[name]
        with Client(cluster.address, namespace=NAMESPACE, session_ttl="2m", set_as_default=False) as client:
            cell = Cell(name, cluster, metrics_url, client, tmp_path / name, SETTINGS[mishap])
            try:
                cell.put(2 * cell.held)
                before = cell.requests_to_empty_queue()
                cell.put(cell.held)
                cell.occupy_worker()
                cell.queue.pause()
                mishap(cell)
                cell.wait_until_requeued()
                cell.put(2 * cell.held - cell.queue.qsize())
                after = cell.requests_to_empty_queue()
                print(f"{name}: {before:g} requests before the mishap, and {after:g} after it")
                assert 0 < after <= before + EXTRA_REQUESTS_MAX
                assert cell.worker.poll() is None
            finally:
                cell.end_jobs()
                cell.kill_worker()

    for_each_consumer(check)
