"""Every way to consume a queue, against every control. Each healthy job must run exactly once.

A test applies one control to all consumers at once, each in its own namespace. `CONSUMER_SEED` chooses the
batch sizes, the durations and the order of the jobs. `test_queue_mishap_table.py` checks what faults cost.
"""

import contextlib
import functools
import os
import random
import subprocess
import sys
import threading
import time
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import dramatiq
import pytest
from celery import Celery

import raftcoord.celery
import raftcoord.dramatiq
from raftcoord import Admin, CallTimeout, Client, LockLost, Queue, QueueGroup, StoreFull, Variable
from tests.support.celery_apps import worker_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

SEED = os.environ.get("CONSUMER_SEED", "1")
STUCK = "STUCK"  # the job whose nth run lasts until the file `release-n` exists
SHELL_HANDLER = """
set -- $RAFTCOORD_QUEUE_ITEM; echo $1 >> runs; sleep $2; run=$(grep -c STUCK runs)
while [ $1 = STUCK ] && [ ! -e release-$run ]; do sleep 0.1; done
"""


def runs_in(directory):
    return Counter((directory / "runs").read_text().split())


def handle(directory, job):
    directory, (name, seconds) = Path(directory), job.split()
    with (directory / "runs").open("a") as runs:
        runs.write(f"{name}\n")
    time.sleep(float(seconds))
    if name == STUCK:
        eventually((directory / f"release-{runs_in(directory)[STUCK]}").exists)


def make_app(url):
    app = Celery("shop", broker=url, set_as_current=False)
    app.conf.task_acks_late = True
    app.task(name="handle", shared=False)(handle)
    return app


app = make_app(os.environ.get("BROKER", "memory://"))  # for the worker processes


class Cell:
    """One consumer's queue and jobs."""

    def __init__(self, client, directory, rng):
        self.client, self.directory, self.rng = client, directory, rng
        self.url = f"raftcoord://{client.address}/{client.namespace}"
        self.queue = Queue("queues/celery", client=client)
        self.send = self.queue.put
        self.expected = Counter()
        directory.mkdir()
        (directory / "runs").touch()

    def put(self, name, seconds=0.0):
        self.expected[name] = 1
        self.send(f"{name} {seconds:.2f}")

    def put_with_stuck_job(self):
        """Make all jobs available at once, so that a batch takes them together, and wait for the hang."""
        names = ["a", "b", "c"]
        names.insert(self.rng.randrange(2), STUCK)
        self.queue.pause()
        for name in names:
            self.put(name)
        self.queue.resume()
        self.wait_for_stuck_run(1)

    def wait_for_stuck_run(self, run):
        self.expected[STUCK] = run
        assert eventually(lambda: runs_in(self.directory)[STUCK] == run)

    def stuck_claim(self):
        return next(claim for claim in self.queue.claimed() if STUCK in repr(claim.item.value))

    def release(self, run):
        (self.directory / f"release-{run}").touch()

    def process(self, claims):
        for claim in claims:
            with contextlib.suppress(LockLost), claim:
                handle(self.directory, claim.value)


# Consumers


def repeating(step):
    @contextlib.contextmanager
    def consume(cell):
        def work():
            while not is_done.is_set():
                with contextlib.suppress(CallTimeout, LockLost):
                    step(cell)

        is_done = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            worker = pool.submit(work)
            try:
                yield
            finally:
                is_done.set()
            worker.result()

    return consume


def batch(cell):
    with cell.queue.claim_many(cell.rng.randint(8, 20), 0.5) as claims:
        cell.process(claims)


def group(cell):
    queues = QueueGroup(["other", cell.queue], cell.client)
    cell.process(queues.claims(0.5, prefetch=cell.rng.randint(8, 20)))


def command(cell):
    cli = [sys.executable, "-m", "raftcoord.cli", "--address", cell.client.address]
    claim = ["--namespace", cell.client.namespace, "queue", "claim", cell.queue.name, "--raw", "--timeout=1s"]
    subprocess.run([*cli, *claim, "--", "sh", "-c", SHELL_HANDLER], cwd=cell.directory, check=False)


@contextlib.contextmanager
def celery_worker(pool, cell):
    options = f"-P{pool}", "-c1", "--prefetch-multiplier=10", "--without-mingle", "--without-gossip"
    with (
        make_app(cell.url) as shop,
        shop.connection().connect().client as connection,
        contextlib.closing(connection.transport.raftcoord),
        worker_of(shop, __name__, cell.directory / "log", *options),
    ):
        cell.send = lambda job: shop.send_task("handle", [str(cell.directory), job], connection=connection)
        yield


@contextlib.contextmanager
def dramatiq_worker(cell):
    broker = raftcoord.dramatiq.Broker(cell.url, middleware=[])
    actor = dramatiq.actor(handle, broker=broker, queue_name="celery")
    cell.send = functools.partial(actor.send, str(cell.directory))
    worker = dramatiq.Worker(broker, worker_threads=1, worker_timeout=100)
    worker.queue_prefetch = 10
    worker.start()
    try:
        yield
    finally:
        worker.stop()
        broker.client.close()


CONSUMERS = {
    "single": repeating(lambda cell: cell.process([cell.queue.claim(0.5)])),
    "loop": repeating(lambda cell: cell.process(cell.queue.claims(0.5))),
    "ack_with_next": repeating(lambda cell: cell.process(cell.queue.claims(0.5, ack_with_next=True))),
    "prefetch": repeating(
        lambda cell: cell.process(cell.queue.claims(0.5, prefetch=cell.rng.randint(8, 20)))
    ),
    "batch": repeating(batch),
    "group": repeating(group),
    "cli": repeating(command),
    "celery": functools.partial(celery_worker, "prefork"),
    "celery_threads": functools.partial(celery_worker, "threads"),
    "dramatiq": dramatiq_worker,
}

# Controls


def time_limit(cell):
    """Together, the jobs take longer than the limit."""
    cell.queue.configure(time_limit=4)
    cell.queue.pause()
    for name in "abcdefgh":
        cell.put(name, cell.rng.uniform(0.6, 0.8))
    cell.queue.resume()


def take_back(cell):
    """The running job is taken back, and so are the unstarted jobs behind it."""
    cell.put_with_stuck_job()
    first = cell.stuck_claim().fence
    for claim in cell.queue.claimed():
        if claim.fence >= first:
            assert cell.queue.take_back(claim.fence, delay=0)
    time.sleep(1.1)  # an unstarted claim is trusted for a second
    cell.release(1)
    cell.wait_for_stuck_run(2)
    cell.release(2)


def pause(cell):
    cell.put_with_stuck_job()
    cell.queue.pause()
    cell.put("late")
    cell.release(1)
    assert eventually(lambda: not cell.queue.claimed())
    assert "late" not in runs_in(cell.directory)
    cell.queue.resume()


def deliveries_max(cell):
    cell.queue.configure(deliveries_max=2, dead_letter="dead")
    cell.put_with_stuck_job()
    for run in (1, 2):
        cell.wait_for_stuck_run(run)
        assert cell.queue.take_back(cell.stuck_claim().fence, delay=0)
        cell.release(run)
    assert cell.queue.dead_letters().qsize() == 1


def poison(cell, limit=3):
    """One job ends its worker's session on every run, like a crash. The others lose half their deliveries."""
    cell.queue.configure(deliveries_max=limit, dead_letter="dead")
    cell.put_with_stuck_job()
    for run in range(1, limit + 1):
        cell.wait_for_stuck_run(run)
        assert eventually(lambda: cell.queue.claimed()[0].fence == cell.stuck_claim().fence)  # "a" is done
        others = [*cell.queue.items(), *(claim.item for claim in cell.queue.claimed()[1:])]
        assert max(item.deliveries for item in others) <= limit // 2
        Admin(cell.client.address).end_session(cell.stuck_claim().session_id)
        time.sleep(1.1)  # an unstarted claim is trusted for a second
        cell.release(run)
    assert eventually(lambda: cell.queue.dead_letters().qsize() == 1)


def poison_with_spare_deliveries(cell):
    poison(cell, limit=4)


def unused_ttl(cell):
    """A worker that is busy for longer than the TTL keeps its queue alive."""
    cell.put_with_stuck_job()
    cell.queue.configure(unused_ttl=0.3)
    cell.put("late")
    time.sleep(1)
    cell.queue.configure(unused_ttl="1h")
    cell.release(1)


def quota(cell):
    def is_full():
        try:
            Variable("ballast", client=cell.client).set(bytes(500_000))
        except StoreFull:
            return True
        return False

    cell.put_with_stuck_job()
    Admin(cell.client.address).set_quota(f"{cell.client.namespace}/", 100_000)
    assert eventually(is_full)
    cell.release(1)


@pytest.mark.parametrize(
    "control",
    [time_limit, take_back, pause, deliveries_max, poison, poison_with_spare_deliveries, unused_ttl, quota],
)
def test_healthy_jobs_run_once_with_every_consumer(cluster, tmp_path, control):
    def check(name):
        with Client(cluster.address, namespace=uuid.uuid4().hex, set_as_default=False) as client:
            cell = Cell(client, tmp_path / name, random.Random(f"{SEED} {name} {control.__name__}"))
            with CONSUMERS[name](cell):
                control(cell)
                cell.queue.join(60)
            assert runs_in(cell.directory) == cell.expected

    with ThreadPoolExecutor(len(CONSUMERS)) as pool:
        results = {name: pool.submit(check, name) for name in CONSUMERS}
    for name, result in results.items():
        if error := result.exception():
            error.add_note(f"consumer: {name}; replay with CONSUMER_SEED={SEED}")
            raise error
