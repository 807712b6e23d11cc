"""The worker processes of the consumer table's mishaps, one for each way to consume a queue.

Usage: python -m tests.support.mishap_workers CONSUMER ADDRESS DIRECTORY SESSION_TTL [TIMEOUT]

A job adds a line to the file `runs`, waits for the file `open`, and fails if the file `fail` exists. A worker
stops cleanly on SIGTERM. It survives a failed job, a lost claim and an empty queue, but no other error.
"""

import contextlib
import signal
import subprocess
import sys
import time
from pathlib import Path

from raftcoord import CallTimeout, Client, LockLost, NoAnswer, Queue, QueueGroup

NAMESPACE, QUEUE = "shop", "queues/celery"
HELD, SLOTS = 8, 2  # how many jobs a worker claims at once, and how many a broker's worker runs at once
SHELL_JOB = "echo >> runs; while [ ! -e open ]; do sleep 0.05; done; [ ! -e fail ]"


class JobFailed(Exception):
    pass


class Worker:
    def __init__(self, address, directory, session_ttl, timeout=None):
        self.address, self.directory = address, Path(directory)
        self.session_ttl, self.timeout = session_ttl, timeout
        self.url = f"raftcoord://{address}/{NAMESPACE}"
        self.is_stopping, self.handle = False, None
        signal.signal(signal.SIGTERM, self.stop)

    def stop(self, *_):
        self.is_stopping = True
        if self.handle is not None:
            self.handle.stop_claims()

    def job(self):
        with (self.directory / "runs").open("a") as runs:
            runs.write("\n")
        while not (self.directory / "open").exists():
            time.sleep(0.05)
        if (self.directory / "fail").exists():
            raise JobFailed

    def repeat(self, step, make_handle=Queue):
        with Client(self.address, namespace=NAMESPACE, session_ttl=self.session_ttl):
            self.handle = make_handle(QUEUE)
            while not self.is_stopping:
                try:
                    step(self.handle)
                except NoAnswer:
                    raise
                except CallTimeout, JobFailed, LockLost:
                    pass

    def process(self, claims):
        for claim in claims:
            with contextlib.suppress(JobFailed, LockLost), claim:
                self.job()

    def single(self):
        self.repeat(lambda queue: self.process([queue.claim(self.timeout)]))

    def loop(self, make_handle=Queue, **options):
        self.repeat(lambda queue: self.process(queue.claims(self.timeout, **options)), make_handle)

    def ack_with_next(self):
        self.loop(ack_with_next=True)

    def prefetch(self):
        self.loop(prefetch=HELD)

    def group(self):
        self.loop(lambda name: QueueGroup(["other", name]), prefetch=HELD)

    def batch(self):
        def step(queue):
            with queue.claim_many(HELD, self.timeout) as claims:
                for _ in [claim.value for claim in claims]:
                    self.job()
                for claim in claims:
                    claim.ack()

        self.repeat(step)

    def cli(self):
        """The command takes one job, so only its next run shows that it still works."""
        cli = [sys.executable, "-m", "raftcoord.cli", "--address", self.address, "--namespace", NAMESPACE]
        claim = ["queue", "claim", QUEUE, "--ttl", self.session_ttl, "--", "sh", "-c", SHELL_JOB]
        while not self.is_stopping:
            subprocess.run([*cli, *claim], cwd=self.directory, check=False)

    def celery(self, pool="prefork"):
        from celery import Celery
        from celery.exceptions import Reject

        import raftcoord.celery  # noqa: F401

        app = Celery("shop", broker=self.url)
        app.conf.task_acks_late = True
        app.conf.broker_transport_options = {"deliveries_max": 5, "session_ttl": self.session_ttl}

        @app.task(name="job")
        def job():
            try:
                self.job()
            except JobFailed:
                raise Reject(requeue=True) from None

        options = f"-P{pool}", f"-c{SLOTS}", f"--prefetch-multiplier={HELD // SLOTS}"
        app.worker_main(["worker", *options, "--without-mingle", "--without-gossip"])

    def celery_threads(self):
        self.celery("threads")

    def dramatiq(self):
        import dramatiq

        from raftcoord.dramatiq import Broker

        retries = dramatiq.middleware.Retries(min_backoff=1, max_backoff=1)
        broker = Broker(self.url, middleware=[retries], session_ttl=self.session_ttl, deliveries_max=5)
        dramatiq.actor(lambda: self.job(), actor_name="job", broker=broker, queue_name="celery")
        worker = dramatiq.Worker(broker, worker_threads=SLOTS, worker_timeout=100)
        worker.queue_prefetch = HELD
        worker.start()
        while not self.is_stopping and all(thread.is_alive() for thread in worker.workers):
            time.sleep(0.05)
        worker.stop()


if __name__ == "__main__":
    getattr(Worker(*sys.argv[2:]), sys.argv[1])()
