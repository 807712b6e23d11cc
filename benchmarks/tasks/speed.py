"""Compares Celery on three raftcoord replicas with Celery on one Redis: `python -m benchmarks.tasks.speed`.

The brokers alternate, each round has new servers and workers, and ratios are computed within each round.
raftcoord syncs each write on two replicas before responding. One Redis syncs once per second, and the other
syncs each write. `python -m benchmarks.page FILE` writes the saved figures into the manual.
"""

import argparse
import contextlib
import functools
import multiprocessing
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, Final, TypeAlias

import celery
from celery import chord, group

import raftcoord.celery
from benchmarks.harness import report
from benchmarks.harness.figures import OWN, Figure, Series
from benchmarks.harness.host import file_system
from benchmarks.systems.redis_server import REDIS
from benchmarks.tasks.app import make_app
from benchmarks.tasks.brokers import Broker, Program, raftcoord_broker, redis_broker

SECTION: Final = "celery"
TIMEOUT_S: Final = 120
WARM_UP_CALLS: Final = 20
PROCESSES: Final = ("--pool=prefork", "--concurrency=2")
THREADS: Final = ("--pool=threads", "--concurrency=8")
BROKERS: Final[dict[str, Callable[[Path], contextlib.AbstractContextManager[Broker]]]] = {
    OWN: raftcoord_broker,
    "Redis": redis_broker,
    "Redis, synced writes": functools.partial(redis_broker, appendfsync="always"),
}

Results: TypeAlias = dict[tuple[str, str], float]  # by name and unit


@contextlib.contextmanager
def _worker(broker: Broker, folder: Path, *options: str) -> Iterator[None]:
    options += ("--without-mingle", "--without-gossip")
    with contextlib.closing(Program(broker, folder / "worker.log", "worker", *options)) as worker:
        yield
        worker.process.terminate()  # a killed worker's pending claims would take the next tasks
        worker.process.wait(TIMEOUT_S)


@contextlib.contextmanager
def _monitor(app: Any) -> Iterator[None]:
    """Receive all events, as Flower does."""
    is_ready = threading.Event()
    with app.connection() as connection:
        receiver = app.events.Receiver(connection)
        receiver.on_consume_ready = lambda *_, **__: is_ready.set()
        thread = threading.Thread(target=receiver.capture, daemon=True)
        thread.start()
        try:
            if not is_ready.wait(TIMEOUT_S):
                raise RuntimeError("the event receiver did not start")
            yield
        finally:
            receiver.should_stop = True
            thread.join(TIMEOUT_S)


def _per_second(count: int, publish: Callable[[], object]) -> float:
    began = time.perf_counter()
    publish()
    return count / (time.perf_counter() - began)


def _publishing(url: str, count: int) -> Results:
    app, without_backend = make_app(url), make_app(url)
    without_backend.conf.result_backend = None

    def one_by_one(calls: int) -> None:
        for _ in range(calls):
            without_backend.tasks["nothing"].delay()

    def in_a_pipeline() -> None:  # use each broker's own batching
        with (
            without_backend.producer_or_acquire() as producer,
            raftcoord.celery.pipeline() if url.startswith(OWN) else producer.batch(),
        ):
            for _ in range(count):
                without_backend.tasks["nothing"].apply_async(producer=producer)

    one_by_one(WARM_UP_CALLS)
    additions = group((app.tasks["add"].s(number, number) for number in range(count)), app=app)
    results = {
        ("sequential `delay()`, no result backend", "/s"): _per_second(count, lambda: one_by_one(count)),
        ("publishing in a pipeline, no result backend", "/s"): _per_second(count, in_a_pipeline),
        ("publishing a group", "/s"): _per_second(count, additions.delay),
    }
    app.control.purge()
    return results


def _queue_no_ops(app: Any, count: int) -> Callable[[], float]:
    """Queue `count` tasks between two timestamp tasks. Return a function that waits for their throughput."""
    first = app.tasks["now"].delay()
    group(app.tasks["nothing"].s() for _ in range(count)).delay()
    last = app.tasks["now"].delay()
    return lambda: count / float(last.get(TIMEOUT_S) - first.get(TIMEOUT_S))


def _with_results(app: Any, count: int) -> Results:
    add, times_ms = app.tasks["add"], []
    for number in range(WARM_UP_CALLS + max(1, count // 10)):
        began = time.perf_counter()
        if add.delay(number, 1).get(TIMEOUT_S) != number + 1:
            raise RuntimeError("a task returned the wrong result")
        times_ms.append((time.perf_counter() - began) * 1000)
    began = time.perf_counter()
    chord([add.s(number, 0) for number in range(count // 2)])(app.tasks["now"].si()).get(TIMEOUT_S)
    return {
        ("task and result, median latency", "ms"): statistics.median(times_ms[WARM_UP_CALLS:]),
        (f"chord of {count // 2:,} tasks", "s"): time.perf_counter() - began,
    }


def measure(broker: Broker, folder: Path, count: int) -> Results:
    """Return all results for one broker."""
    results = _publishing(broker.url, count)
    app = make_app(broker.url)
    app.set_current()
    throughput = _queue_no_ops(app, count)
    with _worker(broker, folder, *THREADS):
        results["no-op tasks, 8 threads", "/s"] = throughput()
    throughput = _queue_no_ops(app, count)
    with _monitor(app), _worker(broker, folder, *PROCESSES, "--task-events"):
        results["no-op tasks with events and a monitor, 2 processes", "/s"] = throughput()
    throughput = _queue_no_ops(app, count)
    with _worker(broker, folder, *PROCESSES):
        results["no-op tasks, 2 processes", "/s"] = throughput()
        return results | _with_results(app, count)


def _round(name: str, data_dir: Path, count: int) -> Results:
    """Measure one broker from a new process, which has no connections left from earlier rounds."""
    with (
        tempfile.TemporaryDirectory(dir=data_dir) as folder,
        BROKERS[name](Path(folder)) as broker,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as publisher,
    ):
        return publisher.submit(measure, broker._replace(cluster=None), Path(folder), count).result()


def figures_of(rounds: dict[str, list[Results]]) -> list[Figure]:
    """Convert each broker's results, one per round, to figures."""
    figures = []
    for name, unit in rounds[OWN][0]:
        values = {broker: tuple(each[name, unit] for each in results) for broker, results in rounds.items()}
        others = {broker: Series(values=values[broker]) for broker in values if broker != OWN}
        figures.append(Figure(name=name, unit=unit, section=SECTION, values=values[OWN], others=others))
    return figures


def main() -> None:
    """Run the benchmark, then print and save the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.tasks.speed", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="rounds per broker (default %(default)s)")
    parser.add_argument("--tasks", type=int, default=800, help="tasks per measurement (default %(default)s)")
    parser.add_argument(
        "--data-dir", type=Path, default=report.RESULTS, help="directory for the servers' data"
    )
    parser.add_argument(
        "--json", type=Path, help="result file (default: benchmarks/results/celery-TIME.json)"
    )
    parser.add_argument("--alone", action="store_true", help="measure only raftcoord")
    options = parser.parse_args()
    if options.rounds < 1 or options.tasks < 2:
        parser.error("--rounds must be at least 1, and --tasks at least 2")
    if (redis_version := REDIS.version()) is None and not options.alone:
        parser.error(f"Redis is not installed. To install it: {REDIS.package}")
    folder = options.data_dir.resolve()  # the servers have another cwd
    folder.mkdir(parents=True, exist_ok=True)
    if file_system(folder) == "tmpfs":
        parser.error(f"{folder} is on tmpfs, where fsync is free. Choose a real disk with --data-dir.")
    rounds: dict[str, list[Results]] = {name: [] for name in ([OWN] if options.alone else BROKERS)}
    for number in range(options.rounds):
        for name in reversed(rounds) if number % 2 else rounds:
            print(f"round {number + 1} of {options.rounds}: {name}", flush=True)
            rounds[name].append(_round(name, folder, options.tasks))
    figures, systems = figures_of(rounds), [f"Celery {celery.__version__}"]
    if not options.alone:
        systems.append(f"Redis {redis_version}")
    print(report.text(figures, ", ".join(systems)))
    report.save_and_announce(figures, SECTION, folder, options.json, systems=systems)


if __name__ == "__main__":
    main()
