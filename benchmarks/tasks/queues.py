"""`python -m benchmarks.tasks.queues`: producers and consumers, beside RabbitMQ and NATS JetStream.

Invariants:
  1. Every client has its own process, is connected to the leader, and makes one call at a time. It is a
     blocking client, except for nats-py, which needs an event loop.
  2. The systems take turns, and no consumer empties its queue.
  3. A NATS consumer waits for the confirmation of an acknowledgment only where raftcoord's consumer does.
  4. Workloads that are the same for a system share one measurement per round, so a setup has one rate.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import math
import multiprocessing
import signal
import sys
import time
from collections.abc import Callable, Generator, Hashable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from threading import Barrier
from typing import Any, Final, NamedTuple, TypeAlias

import uvloop

from benchmarks import command_line
from benchmarks.harness import report
from benchmarks.harness.clusters import raftcoord_cluster
from benchmarks.harness.figures import OWN, Figure, Series
from benchmarks.systems import nats_server, rabbitmq
from benchmarks.systems.nats_server import NATS, NATS_LAZY
from raftcoord import Client, Queue

SECTION: Final = "work-queues"
_QUEUE: Final = "jobs"
_VALUE: Final = b"x" * 256
_FILL_ITEMS: Final = 1000  # per call
_WARMUP_STEPS: Final = 20
_START_TIMEOUT_S: Final = 120.0

Steps: TypeAlias = Generator[None, None, None]  # yields once per job
# Given a job limit and a deadline, runs jobs until it reaches either, and returns their number.
Run: TypeAlias = Callable[[int, float], int]


@dataclass(frozen=True, slots=True)
class Workload:
    """What each client process does.

    Attributes:
        claims: the arguments of `Queue.claims`, or None for a producer.
        acknowledged_together: the jobs per acknowledgment on RabbitMQ. A NATS work queue allows only one.
    """

    title: str
    processes: tuple[int, ...]
    claims: dict[str, Any] | None = field(default_factory=dict)
    acknowledged_together: int = 1

    @property
    def prefetch(self) -> int:
        return int((self.claims or {}).get("prefetch", 1))

    def setup(self) -> Hashable:
        """Return the parts of this workload that affect a raftcoord or NATS client."""
        return repr(self.claims)

    def amqp_setup(self) -> Hashable:
        """Return the parts that affect an AMQP client, which never waits after an acknowledgment."""
        return None if self.claims is None else (self.prefetch, self.acknowledged_together)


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
    client: Callable[[str, Workload], AbstractContextManager[Run]]
    setup: Callable[[Workload], Hashable] = Workload.setup
    has_cumulative_acks: bool = True


@contextlib.contextmanager
def _blocking_client(
    make_steps: Callable[[str, Workload], Steps], address: str, workload: Workload
) -> Iterator[Run]:
    def run(jobs_max: int, deadline: float) -> int:
        jobs = 0
        while jobs < jobs_max and time.perf_counter() < deadline:
            next(steps)
            jobs += 1
        return jobs

    with contextlib.closing(make_steps(address, workload)) as steps:
        yield run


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


def _fill_nats(address: str, items: int) -> None:
    async def fill() -> None:
        async with await nats_server.connect(address) as connection:
            jetstream = connection.jetstream(timeout=nats_server.TIMEOUT_S)
            consumer = await jetstream.consumer_info(nats_server.QUEUE, nats_server.CONSUMER)
            for _ in range(consumer.num_pending, items, _FILL_ITEMS):
                puts = [await jetstream.publish_async(nats_server.QUEUE, _VALUE) for _ in range(_FILL_ITEMS)]
                await asyncio.wait_for(asyncio.gather(*puts), nats_server.TIMEOUT_S)

    uvloop.run(fill())


@contextlib.contextmanager
def _nats_client(address: str, workload: Workload) -> Iterator[Run]:
    fetched: list[Any] = []

    async def consume(*, is_confirmed: bool) -> None:
        if not fetched:
            fetched.extend(reversed(await queue.fetch(workload.prefetch, nats_server.TIMEOUT_S)))
        job = fetched.pop()
        assert job.data == _VALUE
        await (job.ack_sync(nats_server.TIMEOUT_S) if is_confirmed else job.ack())

    async def run(jobs_max: int, deadline: float) -> int:
        jobs = 0
        while jobs < jobs_max and time.perf_counter() < deadline:
            if workload.claims is None:
                await jetstream.publish(nats_server.QUEUE, _VALUE)
            else:
                await consume(is_confirmed=not workload.claims)
            jobs += 1
        return jobs

    async def finish() -> None:
        """Acknowledge the fetched jobs, and wait for the server, so that it is idle in the next turn."""
        while len(fetched) > 1:
            await consume(is_confirmed=False)
        await consume(is_confirmed=True)

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        connection = runner.run(nats_server.connect(address))
        jetstream = connection.jetstream(timeout=nats_server.TIMEOUT_S)
        queue = runner.run(jetstream.pull_subscribe_bind(nats_server.CONSUMER, nats_server.QUEUE))
        yield lambda jobs_max, deadline: runner.run(run(jobs_max, deadline))
        if workload.claims is not None:
            runner.run(finish())
        runner.run(connection.close())


def _work(
    broker: Broker, workload: Workload, barrier: Barrier, seconds: float, jobs_max: int
) -> tuple[int, float]:
    """Run one client. Return the jobs that it finished, and the time that they took."""
    with broker.client(broker.address, workload) as run:
        run(_WARMUP_STEPS, math.inf)
        barrier.wait(_START_TIMEOUT_S)
        started = time.perf_counter()
        jobs = run(jobs_max, started + seconds)
        elapsed_s = time.perf_counter() - started
        barrier.wait(_START_TIMEOUT_S)  # closing would slow the other clients down
    return jobs, elapsed_s


def _compare(
    brokers: dict[str, Broker], workloads: Sequence[Workload], processes: int, options: argparse.Namespace
) -> Iterator[Figure]:
    """Measure all workloads in the same rounds, and yield a figure for each."""

    def turns_of(workload: Workload) -> list[tuple[str, Hashable]]:
        return [
            (name, broker.setup(workload))
            for name, broker in brokers.items()
            if workload.acknowledged_together == 1 or broker.has_cumulative_acks
        ]

    turns = {turn: workload for workload in workloads for turn in turns_of(workload)}
    rates: dict[tuple[str, Hashable], list[float]] = {turn: [] for turn in turns}
    context = multiprocessing.get_context("spawn")
    with context.Manager() as manager, ProcessPoolExecutor(processes, context) as pool:
        limits = manager.Barrier(processes), options.seconds, options.jobs // processes
        for _ in range(options.rounds):
            for (name, setup), workload in turns.items():
                broker = brokers[name]
                backlog = options.jobs + processes * (_WARMUP_STEPS + 2 * workload.prefetch)
                broker.fill(broker.address, backlog)
                time.sleep(options.seconds / 3)  # the servers finish their background work
                running = [pool.submit(_work, broker, workload, *limits) for _ in range(processes)]
                jobs, durations_s = zip(*(each.result() for each in running), strict=True)
                rates[name, setup].append(sum(jobs) / max(durations_s))
    for workload in workloads:
        series = {name: Series(values=tuple(rates[name, setup])) for name, setup in turns_of(workload)}
        yield Figure(
            name=f"{workload.title}, {processes} process{'es' * (processes > 1)}",
            unit="/s",
            section=SECTION,
            values=series.pop(OWN).values,
            others=series,
        )


@contextlib.contextmanager
def _brokers(folder: Path, others: Sequence[str]) -> Iterator[tuple[dict[str, Broker], list[str]]]:
    """Start raftcoord and the other systems. Yield them by name, and their versions."""
    with contextlib.ExitStack() as stack:
        address = stack.enter_context(raftcoord_cluster(folder)).address
        brokers = {OWN: Broker(address, _fill_raftcoord, partial(_blocking_client, _raftcoord_steps))}
        versions = []
        if "RabbitMQ" in others:
            address, version = stack.enter_context(rabbitmq.run_rabbitmq(folder, _QUEUE))
            client = partial(_blocking_client, _rabbitmq_steps)
            brokers["RabbitMQ"] = Broker(address, _fill_rabbitmq, client, Workload.amqp_setup)
            versions.append(f"RabbitMQ {version}")
        if "NATS" in others:
            for system in NATS, NATS_LAZY:
                address = stack.enter_context(system.start(folder)).address
                brokers[system.name] = Broker(address, _fill_nats, _nats_client, has_cumulative_acks=False)
            versions.append(f"{NATS.name} {NATS.version()}")
        yield brokers, versions


def _installed_others() -> Iterator[str]:
    for name, is_installed, package in (
        ("RabbitMQ", rabbitmq.is_installed(), rabbitmq.PACKAGE),
        ("NATS", NATS.version() is not None, NATS.package),
    ):
        if is_installed:
            yield name
        else:
            print(f"Skipping {name}, which is not installed. To install it: {package}")


def _arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = command_line.make_parser(
        "benchmarks.tasks.queues",
        "Benchmark a queue's producers and consumers, beside RabbitMQ and NATS if installed.",
    )
    command_line.add_workloads(parser, WORKLOADS, seconds=1.5, jobs=100_000)
    parser.add_argument("--alone", action="store_true", help="measure only raftcoord")
    options = command_line.parse(parser, arguments)
    options.others = [] if options.alone else list(_installed_others())
    if options.page and options.others != ["RabbitMQ", "NATS"]:
        parser.error("--page needs RabbitMQ and NATS")
    return options


def main(arguments: Sequence[str] | None = None) -> None:
    options, figures = _arguments(arguments), []
    with _brokers(options.data_dir, options.others) as (brokers, versions):
        selected = [WORKLOADS[name] for name in options.only]
        for processes in sorted({count for each in selected for count in each.processes}):
            workloads = [each for each in selected if processes in each.processes]
            for figure in _compare(brokers, workloads, processes, options):
                figures.append(figure)
                print(report.text([figure], "").strip(), flush=True)
    command_line.publish(figures, SECTION, options, systems=versions)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # unwind, and stop the servers
    main()
