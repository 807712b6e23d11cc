"""Three `work` processes finish every job through leader kills, an outage, SIGTERM and SIGKILL.

The handlers append to a plain file, so the verdict does not depend on the cluster. `make work-drill` runs
10,000 jobs.
"""

import os
import re
import subprocess
import sys
import time
from collections import Counter, defaultdict
from pathlib import Path

import pytest

from raftcoord import Client, LocalCluster, Queue
from tests.support.waiting import eventually

IS_FULL_SIZE = bool(os.environ.get("RAFTCOORD_TEST_FULL_SIZE"))
JOBS, ROUNDS = (10_000, 3) if IS_FULL_SIZE else (600, 1)
SLOTS = {"threads": 8, "tasks": 16, "inline": 1}
TTL_S = 3
WITHIN_S = 120

WORKER = """
import asyncio, contextlib, os, signal, sys, time
from raftcoord import Client, Queue, aio

address, path, form, slots, ttl_s = sys.argv[1:]
ledger = os.open(path, os.O_WRONLY | os.O_APPEND)

def note(event, job):
    os.write(ledger, f"{form} {os.getpid()} {event} {job}\\n".encode())

@contextlib.contextmanager
def noted(claim):
    note("start", claim.value)
    try:
        yield 0.01 * (claim.value % 5)
        if claim.value % 50 == 0 and claim.deliveries == 1:
            raise ValueError("the first delivery fails")
    except BaseException:
        note("failed", claim.value)
        raise
    note("done", claim.value)

def handle(claim):
    with noted(claim) as seconds:
        time.sleep(seconds)

async def handle_async(claim):
    with noted(claim) as seconds:
        await asyncio.sleep(seconds)

async def main():
    async with aio.Client(address, session_ttl=float(ttl_s)):
        jobs = aio.Queue("jobs")
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, jobs.stop_claims)
        note("ready", 0)
        await jobs.work(handle_async, concurrency=int(slots))

if form == "tasks":
    asyncio.run(main())
else:
    with Client(address, session_ttl=float(ttl_s)):
        jobs = Queue("jobs")
        signal.signal(signal.SIGTERM, lambda *_: jobs.stop_claims())
        note("ready", 0)
        jobs.work(handle, concurrency=int(slots))
note("exit", 0)
"""


def violations(lines, jobs):
    """Return what the ledger shows to be wrong."""
    found, running, done = [], defaultdict(int), set()
    for form, pid, event, job in map(str.split, lines):
        running[pid] += {"start": 1, "done": -1, "failed": -1}.get(event, 0)
        if running[pid] > SLOTS[form]:
            found.append(f"{form} ran {running[pid]} jobs at a time")
        if event == "exit" and running[pid]:
            found.append(f"{form} returned beside a running job")
        if event == "done":
            done.add(int(job))
    return found + [f"job {job} was lost" for job in range(jobs) if job not in done]


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        (["start 0", "failed 0", "start 0", "done 0", "exit 0"], []),
        (["start 0", "failed 0"], ["job 0 was lost"]),
        (["start 0", "start 1", "done 0"], ["inline ran 2 jobs at a time"]),
        (["start 0", "done 0", "start 0", "exit 0"], ["inline returned beside a running job"]),
    ],
)
def test_ledger_check_of_the_work_drill(events, expected):
    assert violations([f"inline 7 {event}" for event in events], 1) == expected


class Drill:
    """The workers, and faults that each strike while jobs run."""

    def __init__(self, cluster, ledger):
        self.cluster, self.ledger, self.workers = cluster, ledger, {}

    def lines(self):
        return self.ledger.read_text().split("\n")[:-1]

    def start(self, form):
        arguments = self.cluster.address, self.ledger, form, SLOTS[form], TTL_S
        with self.ledger.with_name("log").open("a") as log:
            self.workers[form] = subprocess.Popen(
                [sys.executable, "-c", WORKER, *map(str, arguments)], stderr=log
            )

    def wait_until_ready(self):
        expected = {f"{form} {worker.pid} ready 0" for form, worker in self.workers.items()}
        assert eventually(lambda: expected <= set(self.lines()), WITHIN_S)

    def kill_leader(self):
        self.cluster.kill(self.cluster.leader(WITHIN_S))
        self.cluster.leader(WITHIN_S)
        self.cluster.heal()

    def outage(self):
        for index in range(self.cluster.replicas):
            self.cluster.kill(index)
        time.sleep(1.5 * TTL_S)  # every session is lost
        self.cluster.heal()

    def terminate_workers(self):
        for worker in self.workers.values():
            worker.terminate()
        assert [worker.wait(WITHIN_S) for worker in self.workers.values()] == [0] * len(SLOTS)

    def kill_workers(self):
        for worker in self.workers.values():
            worker.kill()
            worker.wait()

    def run(self, queue):
        faults = [self.kill_leader, self.outage, self.terminate_workers, self.kill_workers] * ROUNDS
        share = JOBS // (len(faults) + 1)
        for number, fault in enumerate([*faults, None]):
            for form in SLOTS.keys() - self.workers.keys():
                self.start(form)
            self.wait_until_ready()
            before = len(self.lines())
            queue.put_many(range(number * share, (number + 1) * share if fault else JOBS))
            deadline = time.monotonic() + WITHIN_S
            while len(self.lines()) < before + share // 2:
                assert time.monotonic() < deadline, "the workers have stopped"
                time.sleep(0.005)
            assert [worker.poll() for worker in self.workers.values()] == [None] * len(SLOTS)
            if fault is not None:
                fault()
            if fault in (self.terminate_workers, self.kill_workers):
                self.workers.clear()
        queue.join(WITHIN_S)
        self.terminate_workers()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGTERM")
def test_work_loses_no_job_and_keeps_its_concurrency(tmp_path):
    (ledger := tmp_path / "ledger").touch()
    with LocalCluster(3) as cluster, Client(cluster.address, timeout=WITHIN_S):
        drill = Drill(cluster, ledger)
        try:
            drill.run(Queue("jobs", retry_delay=0.05))
        finally:
            drill.kill_workers()
    lines = drill.lines()
    assert violations(lines, JOBS) == []
    done = Counter(line.split()[0] for line in lines if " done " in line)
    print(f"{JOBS} jobs, {done.total() - JOBS} of them repeated: {dict(done)}")
    assert done.keys() == SLOTS.keys()
    assert "unexpected_error" not in (tmp_path / "log").read_text()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGTERM")
@pytest.mark.parametrize("page", ["getting-started/tutorial-worker-pool.md", "integrations/asyncio.md"])
def test_worker_in_the_manual_finishes_its_jobs_on_sigterm(page, tmp_path):
    text = (Path(__file__).parents[2] / "docs" / page).read_text("utf-8")
    script = re.findall(r'(?s)```python title="worker.py"\n(.*?)```', text)[-1]
    (tmp_path / "worker.py").write_text(script, "utf-8")
    command = re.search(r"\$ (raftcoord worker .*)", text)
    arguments = ["-m", *command[1].split()] if command else ["worker.py"]
    with LocalCluster(1) as cluster, Client(cluster.address):
        queue = Queue(re.search(r'Queue\S*\("(\w+)"', script)[1])
        queue.put_many(map(str, range(5000)))
        environment = {**os.environ, "RAFTCOORD_ADDRESS": cluster.address}
        with subprocess.Popen(
            [sys.executable, *arguments], cwd=tmp_path, env=environment, stdout=subprocess.PIPE
        ) as worker:
            try:
                # A first claim may still be on its way to the worker, which would requeue it unstarted.
                assert eventually(lambda: queue.unfinished() < 5000 and queue.claimed())
            finally:
                worker.terminate()
            finished = len(re.findall(rb"done|downloaded", worker.communicate(timeout=WITHIN_S)[0]))
        assert (worker.returncode, queue.claimed()) == (0, [])
        assert finished > 0
        assert [item.deliveries for item in queue.items()] == [0] * (5000 - finished)
