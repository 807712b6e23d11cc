"""`python -m benchmarks.tasks.queues`: producers and consumers, beside a RabbitMQ quorum queue.

Invariants:
  1. Every client is a blocking client in its own process, connected to the leader.
  2. The systems take turns, and no consumer empties its queue.
"""

from __future__ import annotations

import argparse
import contextlib
import multiprocessing
import signal
import sys
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from threading import Barrier
from typing import Any, Final, NamedTuple, TypeAlias

from benchmarks import page
from benchmarks.harness import report
from benchmarks.harness.clusters import raftcoord_cluster
from benchmarks.harness.figures import OWN, Figure, Series
from benchmarks.systems import rabbitmq
from raftcoord import Client, Queue

SECTION: Final = "work-queues"
_QUEUE: Final = "jobs"
_VALUE: Final = b"x" * 256
_FILL_ITEMS: Final = 1000  # per call
_WARMUP_STEPS: Final = 20
_START_TIMEOUT_S: Final = 120.0

Steps: TypeAlias = Generator[None, None, None]  # yields once per job


@dataclass(frozen=True, slots=True)
class Workload:
    """What each client process does.

    Attributes:
        claims: the arguments of `Queue.claims`, or None for a producer.
        acknowledged_together: the jobs per acknowledgment on RabbitMQ.
    """

    title: str
    processes: tuple[int, ...]
    claims: dict[str, Any] | None = field(default_factory=dict)
    acknowledged_together: int = 1

    @property
    def prefetch(self) -> int:
        return int((self.claims or {}).get("prefetch", 1))


WORKLOADS: Final = {
    "put": Workload("confirmed puts", (1, 16), None),
    "loop": Workload("`claims()`", (1, 16)),
    "ack-with-next": Workload("`ack_with_next`", (1, 16), {"ack_with_next": True}),
    "prefetch": Workload("`prefetch=100`", (1, 4), {"prefetch": 100}),
    "cumulative": Workload("`prefetch=100`, RabbitMQ acknowledges 50 at once", (1,), {"prefetch": 100}, 50),
}


class Broker(NamedTuple):
    """A running system, how to top up its queue, and what a client process runs."""

    address: str
    fill: Callable[[str, int], None]
    steps: Callable[[str, Workload], Steps]


def _fill_raftcoord(address: str, items: int) -> None:
    with Client(address) as client:
        queue = Queue(_QUEUE, client=client)
        while queue.qsize() < items:
            queue.put_many([_VALUE] * _FILL_ITEMS)


def _raftcoord_steps(address: str, workload: Workload) -> Steps:
    with Client(address) as client:
        queue = Queue(_QUEUE, client=client)
        while workload.claims is None:
            queue.put(_VALUE)
            yield
        for claim in queue.claims(**workload.claims):
            with claim:
                assert claim.value == _VALUE
            yield


def _fill_rabbitmq(address: str, items: int) -> None:
    with rabbitmq.open_channel(address) as channel:
        for _ in range(items - rabbitmq.declare(channel, _QUEUE)):
            channel.basic_publish("", _QUEUE, _VALUE)
        channel.confirm_delivery()
        channel.basic_publish("", _QUEUE, _VALUE)  # confirmed after the earlier messages


def _rabbitmq_steps(address: str, workload: Workload) -> Steps:
    with rabbitmq.open_channel(address) as channel:
        channel.confirm_delivery()
        while workload.claims is None:
            channel.basic_publish("", _QUEUE, _VALUE)
            yield
        channel.basic_qos(prefetch_count=workload.prefetch)
        together = workload.acknowledged_together
        for delivery, _, body in channel.consume(_QUEUE):
            assert body == _VALUE
            if delivery.delivery_tag % together == 0:
                channel.basic_ack(delivery.delivery_tag, multiple=together > 1)
            yield


def _work(
    broker: Broker, workload: Workload, barrier: Barrier, seconds: float, jobs_max: int
) -> tuple[int, float]:
    """Run one client. Return the jobs that it finished, and the time that they took."""
    with contextlib.closing(broker.steps(broker.address, workload)) as steps:
        list(islice(steps, _WARMUP_STEPS))
        barrier.wait(_START_TIMEOUT_S)
        started, jobs = time.perf_counter(), 0
        while (elapsed_s := time.perf_counter() - started) < seconds and jobs < jobs_max:
            next(steps)
            jobs += 1
        barrier.wait(_START_TIMEOUT_S)  # closing would slow the other clients down
    return jobs, elapsed_s


def _compare(
    brokers: dict[str, Broker], workload: Workload, processes: int, options: argparse.Namespace
) -> Figure:
    rates: dict[str, list[float]] = {name: [] for name in brokers}
    backlog = options.jobs + processes * (_WARMUP_STEPS + 2 * workload.prefetch)
    context = multiprocessing.get_context("spawn")
    with context.Manager() as manager, ProcessPoolExecutor(processes, context) as pool:
        limits = manager.Barrier(processes), options.seconds, options.jobs // processes
        for _ in range(options.rounds):
            for name, broker in brokers.items():
                broker.fill(broker.address, backlog)
                time.sleep(options.seconds / 3)  # the servers finish their background work
                running = [pool.submit(_work, broker, workload, *limits) for _ in range(processes)]
                jobs, durations_s = zip(*(each.result() for each in running), strict=True)
                rates[name].append(sum(jobs) / max(durations_s))
    return Figure(
        name=f"{workload.title}, {processes} process{'es' * (processes > 1)}",
        unit="/s",
        section=SECTION,
        values=tuple(rates.pop(OWN)),
        others={name: Series(values=tuple(values)) for name, values in rates.items()},
    )


@contextlib.contextmanager
def _brokers(folder: Path, *, is_alone: bool) -> Iterator[tuple[dict[str, Broker], list[str]]]:
    """Start the systems. Yield them by name, and their versions."""
    with raftcoord_cluster(folder) as cluster:
        own = {OWN: Broker(cluster.address, _fill_raftcoord, _raftcoord_steps)}
        if is_alone:
            yield own, []
            return
        with rabbitmq.run_rabbitmq(folder, _QUEUE) as (address, version):
            other = Broker(address, _fill_rabbitmq, _rabbitmq_steps)
            yield own | {"RabbitMQ": other}, [f"RabbitMQ {version}"]


def _arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.tasks.queues",
        description="Benchmark a queue's producers and consumers, beside RabbitMQ if it is installed.",
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    parser.add_argument("--only", nargs="+", choices=WORKLOADS, default=list(WORKLOADS), help="workloads")
    parser.add_argument("--rounds", type=int, default=5, help="rounds per system")
    parser.add_argument("--seconds", type=float, default=1.5, help="measurement window")
    parser.add_argument("--jobs", type=int, default=100_000, help="the backlog, and the most jobs per round")
    parser.add_argument("--alone", action="store_true", help="measure only raftcoord")
    parser.add_argument("--data-dir", type=Path, default=report.RESULTS, help="for the servers' data")
    parser.add_argument("--json", type=Path, help="result file")
    parser.add_argument("--page", action="store_true", help="update the table in the manual")
    options = parser.parse_args(arguments)
    if min(options.rounds, options.seconds, options.jobs) <= 0:
        parser.error("--rounds, --seconds and --jobs must be positive")
    if not options.alone and not rabbitmq.is_installed():
        print(f"Skipping RabbitMQ, which is not installed. To install it: {rabbitmq.PACKAGE}")
        options.alone = True
    if options.alone and options.page:
        parser.error("--page needs RabbitMQ")
    return options


def main(arguments: Sequence[str] | None = None) -> None:
    options, figures = _arguments(arguments), []
    options.data_dir.mkdir(parents=True, exist_ok=True)
    with _brokers(options.data_dir.resolve(), is_alone=options.alone) as (brokers, versions):
        for workload in (WORKLOADS[name] for name in options.only):
            for processes in workload.processes:
                figures.append(_compare(brokers, workload, processes, options))
                print(report.text(figures[-1:], "").strip(), flush=True)
    path = report.save_and_announce(figures, SECTION, options.data_dir, options.json, systems=versions)
    if options.page:
        page.write([path])


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # unwind, and stop the servers
    main()
