"""`python -m benchmarks.tasks.queues`: jobs, locks and a counter, beside PostgreSQL, RabbitMQ and NATS.

Invariants:
  1. The systems take turns, in an order that is reversed each round. No worker empties its queue.
  2. Every turn is verified against what the servers have stored.
  3. The rows for raftcoord's forms of a workload share one measurement of each other system per round.
"""

import argparse
import contextlib
import math
import multiprocessing
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from functools import partial
from threading import Barrier
from typing import Any, Final

from benchmarks import command_line
from benchmarks.harness import report
from benchmarks.harness.clusters import raftcoord_cluster
from benchmarks.harness.figures import OWN, Figure, Series
from benchmarks.postgresql import clients, database
from benchmarks.systems import rabbitmq
from benchmarks.systems.nats_server import NATS, NATS_LAZY
from benchmarks.systems.postgresql import postgresql_cluster
from benchmarks.tasks import broker_clients
from benchmarks.tasks.workloads import (
    NAME,
    Contender,
    Meter,
    Workload,
    asyncio_client,
    blocking_client,
    job_value,
    run_client,
)
from raftcoord import Client, Queue, Variable

SECTION: Final = "work-queues"
_FILL_ITEMS: Final = 2000  # per call
_FORMS: Final[dict[str, Callable[[str, Meter], Any]]] = {
    "": asyncio_client,
    "`claims`": asyncio_client,
    "`work`": partial(asyncio_client, use_work=True),
    "blocking `claims`": blocking_client,
    "blocking `work`": partial(blocking_client, use_work=True),
}
_jobs = partial(Workload, operation="jobs", forms=("`work`", "`claims`"), backlog_share=0.2)
WORKLOADS: Final = {
    "put": Workload(title="enqueue", operation="put", processes=(1, 16)),
    "one": _jobs(
        title="one job at a time", forms=("`work`", "blocking `work`", "`claims`"), processes=(1, 16)
    ),
    "empty": _jobs(title="50 no-op jobs at a time", at_once=50, backlog_share=1),
    "sleep": _jobs(title="50 jobs of 10 ms at a time", forms=("`work`",), at_once=50, job_s=0.01),
    "batch": Workload(
        title="batches of 100 no-op jobs",
        operation="batch",
        forms=("`claims`", "blocking `claims`"),
        at_once=100,
        backlog_share=1,
    ),
    "lock": Workload(title="lock and unlock", operation="lock"),
    "add": Workload(title="increments of one counter", operation="add", processes=(16,)),
}


def row_name(workload: Workload, form: str, processes: int) -> str:
    return ", ".join(filter(None, (workload.title, form, f"{processes} process{'es' * (processes > 1)}")))


def _raftcoord(address: str) -> Contender:
    def reset(jobs: int) -> None:
        with Client(address):
            Variable(NAME).set(0)
            Queue(NAME).clear()
            for first in range(0, jobs, _FILL_ITEMS):
                Queue(NAME).put_many(map(job_value, range(first, min(jobs, first + _FILL_ITEMS))))

    def stored() -> tuple[int, int]:
        with Client(address):
            return Queue(NAME).unfinished(), Variable[int](NAME).get()

    return Contender(address, asyncio_client, reset, stored)


def verify(workload: Workload, results: Sequence[Any], *, backlog: int, jobs: int, counter: int) -> None:
    """Raise RuntimeError unless the clients' results agree with the `jobs` and the `counter` left behind."""
    steps = len(results)
    if workload.operation == "put" and jobs != steps:
        raise RuntimeError(f"{steps} jobs were enqueued, but {jobs} are stored")
    if workload.operation == "add" and sorted(results) != list(range(1, counter + 1)):
        raise RuntimeError(f"{steps} increments returned {len(set(results))} values, and added {counter}")
    if backlog and not steps == len(set(results)) == backlog - jobs:
        raise RuntimeError(f"{steps} jobs ran, {len(set(results))} distinct, and {backlog - jobs} are gone")


def _turn(
    contender: Contender, workload: Workload, pool: Executor, barrier: Barrier, options: argparse.Namespace
) -> float:
    """Run and verify one turn, and return its steps per second."""
    processes, backlog, steps_max = barrier.parties, 0, math.inf
    if workload.backlog_share:
        steps_max = math.ceil(options.jobs * workload.backlog_share / processes)
        backlog = processes * (steps_max + 5 * workload.warmup_steps)  # also for jobs under way at the end
    contender.reset(backlog)
    time.sleep(options.seconds / 3)  # the servers finish their background work
    meter = Meter(workload, barrier, options.seconds, steps_max)
    running = [pool.submit(run_client, contender.client, contender.address, meter) for _ in range(processes)]
    meters = [each.result() for each in running]
    jobs, counter = contender.stored()
    results = [result for each in meters for result in each.results]
    verify(workload, results, backlog=backlog, jobs=jobs, counter=counter)
    return sum(each.timed_steps for each in meters) / max(each.elapsed_s for each in meters)


def _compare(
    contenders: dict[str, Contender], workload: Workload, turn: Callable[[Contender], float], rounds: int
) -> Iterator[tuple[str, tuple[float, ...], dict[str, Series]]]:
    """Yield each form of a workload, with raftcoord's rates and the other systems' rates."""
    others = {name: each for name, each in contenders.items() if name != OWN and each.can_run(workload)}
    running = {form: contenders[OWN]._replace(client=_FORMS[form]) for form in workload.forms} | others
    rates: dict[str, list[float]] = {name: [] for name in running}
    for number in range(rounds):
        for name in reversed(rates) if number % 2 else rates:
            rates[name].append(turn(running[name]))
    for form in workload.forms:
        yield form, tuple(rates[form]), {name: Series(values=tuple(rates[name])) for name in others}


def _measure(contenders: dict[str, Contender], options: argparse.Namespace) -> Iterator[Figure]:
    context = multiprocessing.get_context("spawn")
    selected = [(WORKLOADS[name], count) for name in options.only for count in WORKLOADS[name].processes]
    with context.Manager() as manager, contextlib.ExitStack() as stack:
        counts = {count for _, count in selected}
        pools = {count: stack.enter_context(ProcessPoolExecutor(count, context)) for count in counts}
        for workload, count in selected:
            barrier = manager.Barrier(count)
            turn = partial(_turn, workload=workload, pool=pools[count], barrier=barrier, options=options)
            for form, values, others in _compare(contenders, workload, turn, options.rounds):
                name = row_name(workload, form, count)
                figure = Figure(name=name, unit="/s", section=SECTION, values=values, others=others)
                print(report.text([figure], "").strip(), flush=True)
                yield figure


def skip_reasons() -> dict[str, str | None]:
    """Return why each other system cannot run here, or None if it can."""
    missing = "it is not installed. To install it: "
    return {
        database.SQL: database.skip_reason(),
        "RabbitMQ": None if rabbitmq.is_installed() else missing + rabbitmq.PACKAGE,
        "NATS": None if NATS.version() else missing + NATS.package,
    }


def _arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = command_line.make_parser(
        "benchmarks.tasks.queues",
        "Benchmark jobs, locks and a counter, beside PostgreSQL, RabbitMQ and NATS where installed.",
    )
    command_line.add_workloads(parser, WORKLOADS, seconds=1.0, jobs=60_000)
    parser.add_argument("--alone", action="store_true", help="measure only raftcoord")
    options = command_line.parse(parser, arguments)
    reasons = {} if options.alone else skip_reasons()
    for name, reason in reasons.items():
        if reason:
            print(f"Skipping {name}, because {reason}")
    options.others = [name for name, reason in reasons.items() if not reason]
    if options.page and (options.alone or any(reasons.values())):
        parser.error("--page needs PostgreSQL, RabbitMQ and NATS")
    return options


def main(arguments: Sequence[str] | None = None) -> None:
    options, versions = _arguments(arguments), []
    with contextlib.ExitStack() as stack:
        contenders = {OWN: _raftcoord(stack.enter_context(raftcoord_cluster(options.data_dir)).address)}
        if database.SQL in options.others:
            cluster = stack.enter_context(postgresql_cluster(options.data_dir, standbys=2))
            contenders |= clients.contenders(cluster)
            versions += database.versions(cluster)
        if "RabbitMQ" in options.others:
            address, version = stack.enter_context(rabbitmq.run_rabbitmq(options.data_dir, NAME))
            contenders["RabbitMQ"] = broker_clients.rabbitmq_contender(address)
            versions.append(f"RabbitMQ {version}")
        if "NATS" in options.others:
            for system in NATS, NATS_LAZY:
                address = stack.enter_context(system.start(options.data_dir)).address
                contenders[system.name] = broker_clients.nats_contender(address)
            versions.append(f"{NATS.name} {NATS.version()}")
        figures = list(_measure(contenders, options))
    command_line.publish(figures, SECTION, options, systems=versions)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # unwind, and stop the servers
    main()
