"""`python -m benchmarks.tasks.worker`: `Queue.work` beside plain `claims` loops.

Invariants:
  1. Both forms take turns on the same three replicas, and each turn starts with a full queue.
  2. A turn ends when its time is up or its queue is empty, and includes the last acknowledgment.
  3. A turn fails unless the queue has lost exactly the jobs that its workers have counted.
"""

import argparse
import asyncio
import multiprocessing
import signal
import statistics
import sys
import time
from collections.abc import Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from threading import Barrier
from typing import Any, Final, NamedTuple

import uvloop

from benchmarks import command_line
from benchmarks.harness import host, report
from benchmarks.harness.clusters import RaftcoordCluster, raftcoord_cluster
from benchmarks.harness.figures import Figure, Series
from raftcoord import Client, Queue, aio

SECTION: Final = "worker"
FORMS: Final = ("work", "claims")
_QUEUE: Final = "jobs"
_VALUE: Final = b"x" * 256
_FILL_ITEMS: Final = 1000  # per call
_START_TIMEOUT_S: Final = 120.0


class Workload(NamedTuple):
    """One workload. One job at a time uses the blocking client, and several use asyncio."""

    title: str
    processes: int = 1
    concurrency: int = 1
    job_s: float = 0.0


WORKLOADS: Final = {
    "one": Workload("one job at a time, 1 process"),
    "sixteen": Workload("one job at a time, 16 processes", processes=16),
    "empty": Workload("50 empty jobs at a time", concurrency=50),
    "waiting": Workload("50 jobs of 10 ms at a time", concurrency=50, job_s=0.01),
}


class Turn(NamedTuple):
    """The speed of one turn, and its costs per job."""

    per_second: float
    client_cpu_us: float
    cluster_cpu_us: float
    log_entries: float


class _Stopwatch:
    """Counts the jobs of one process, from the moment that all processes are ready."""

    def __init__(self, barrier: Barrier, seconds: float, queue: Queue[Any] | aio.Queue[Any]) -> None:
        barrier.wait(_START_TIMEOUT_S)
        self._barrier, self._queue, self._jobs = barrier, queue, 0
        self._started, self._cpu_s = time.perf_counter(), time.process_time()
        self._deadline = self._started + seconds

    def count(self, claim: Any) -> None:
        assert claim.value == _VALUE
        self._jobs += 1
        if time.perf_counter() >= self._deadline:
            self._queue.stop_claims()

    def stop(self) -> tuple[int, float, float]:
        """Return the number of jobs, their duration and their CPU time."""
        result = self._jobs, time.perf_counter() - self._started, time.process_time() - self._cpu_s
        self._barrier.wait(_START_TIMEOUT_S)  # closing would slow the other processes down
        return result


def _consume(
    address: str, form: str, workload: Workload, barrier: Barrier, seconds: float
) -> tuple[int, float, float]:
    if workload.concurrency > 1:
        return uvloop.run(_consume_concurrently(address, form, workload, barrier, seconds))
    with Client(address):
        queue: Queue[bytes] = Queue(_QUEUE)
        stopwatch = _Stopwatch(barrier, seconds, queue)
        if form == "work":
            queue.work(stopwatch.count, timeout=0)
        else:
            for claim in queue.claims(0):
                with claim:
                    stopwatch.count(claim)
        return stopwatch.stop()


async def _consume_concurrently(
    address: str, form: str, workload: Workload, barrier: Barrier, seconds: float
) -> tuple[int, float, float]:
    async def handle(claim: aio.Claim[bytes]) -> None:
        if workload.job_s:
            await asyncio.sleep(workload.job_s)
        stopwatch.count(claim)

    async def loop() -> None:
        async for claim in queue.claims(0):
            async with claim:
                await handle(claim)

    async with aio.Client(address):
        queue: aio.Queue[bytes] = aio.Queue(_QUEUE)
        stopwatch = _Stopwatch(barrier, seconds, queue)
        if form == "work":
            await queue.work(handle, concurrency=workload.concurrency, timeout=0)
        else:
            await asyncio.gather(*(loop() for _ in range(workload.concurrency)))
        return stopwatch.stop()


def _take_turn(
    cluster: RaftcoordCluster,
    pool: Executor,
    barrier: Barrier,
    form: str,
    workload: Workload,
    options: argparse.Namespace,
) -> Turn:
    def costs() -> tuple[float, int]:
        return sum(map(host.scheduled_s, cluster.pids)), cluster.local.status(leader)["commit_index"]

    with Client(cluster.address):
        queue: Queue[bytes] = Queue(_QUEUE)
        for backlog in range(queue.qsize(), options.jobs, _FILL_ITEMS):
            queue.put_many([_VALUE] * min(_FILL_ITEMS, options.jobs - backlog))
        time.sleep(options.seconds / 3)  # the replicas finish their background work
        leader = cluster.local.leader()
        cpu_before_s, entries_before = costs()
        arguments = cluster.address, form, workload, barrier, options.seconds
        running = [pool.submit(_consume, *arguments) for _ in range(workload.processes)]
        counts, durations_s, cpus_s = zip(*(each.result() for each in running), strict=True)
        cpu_after_s, entries_after = costs()
        jobs = sum(counts)
        if (finished := options.jobs - queue.unfinished()) != jobs:
            raise RuntimeError(f"{form} has counted {jobs} jobs, but has acknowledged {finished}")
    return Turn(
        per_second=jobs / max(durations_s),
        client_cpu_us=1e6 * sum(cpus_s) / jobs,
        cluster_cpu_us=1e6 * (cpu_after_s - cpu_before_s) / jobs,
        log_entries=(entries_after - entries_before) / jobs,
    )


def _compare(cluster: RaftcoordCluster, workload: Workload, options: argparse.Namespace) -> Figure:
    turns: dict[str, list[Turn]] = {form: [] for form in FORMS}
    context = multiprocessing.get_context("spawn")
    with context.Manager() as manager, ProcessPoolExecutor(workload.processes, context) as pool:
        barrier = manager.Barrier(workload.processes)
        for _ in range(options.rounds):
            for form in FORMS:
                turns[form].append(_take_turn(cluster, pool, barrier, form, workload, options))
    work, claims = (tuple(turn.per_second for turn in turns[form]) for form in FORMS)
    medians = {
        form: dict(zip(Turn._fields, map(statistics.median, zip(*turns[form], strict=True)), strict=True))
        for form in FORMS
    }
    others = {"claims": Series(values=claims)}
    return Figure(
        name=workload.title, unit="/s", section=SECTION, values=work, others=others, details=medians
    )


def main(arguments: Sequence[str] | None = None) -> None:
    parser = command_line.make_parser(
        "benchmarks.tasks.worker", "Benchmark Queue.work beside plain claims loops.", has_table=False
    )
    command_line.add_workloads(parser, WORKLOADS, seconds=1.5, jobs=60_000)
    options, figures = command_line.parse(parser, arguments), []
    with raftcoord_cluster(options.data_dir) as cluster:
        for name in options.only:
            figures.append(figure := _compare(cluster, WORKLOADS[name], options))
            print(report.text([figure], "").strip())
            for form in FORMS:
                turn = Turn(**figure.details[form])
                print(
                    f"    {form}, per job: {turn.client_cpu_us:.0f} µs of client CPU, "
                    f"{turn.cluster_cpu_us:.0f} µs of replica CPU, {turn.log_entries:.3f} log entries",
                    flush=True,
                )
    command_line.publish(figures, SECTION, options)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # unwind, and stop the replicas
    main()
