"""Compares Celery on three raftcoord replicas with Celery on one Redis: `python -m benchmarks.tasks.speed`.

The brokers alternate, each round has new servers and workers, and ratios are computed within each round.
Redis syncs once per second, while raftcoord syncs each write on two replicas before responding.
"""

from __future__ import annotations

import argparse
import contextlib
import multiprocessing
import shutil
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, Final

from celery import chord, group

import raftcoord.celery
from benchmarks.tasks.app import make_app
from benchmarks.tasks.brokers import Broker, Program, raftcoord_broker, redis_broker

TIMEOUT_S: Final = 120
POOLS: Final = {"2 processes": ("prefork", 2), "8 threads": ("threads", 8)}
BROKERS: Final = {"raftcoord": raftcoord_broker, "Redis": redis_broker}


@contextlib.contextmanager
def _worker(broker: Broker, folder: Path, pool: str, size: int, *extra: str) -> Iterator[None]:
    options = (f"--pool={pool}", f"--concurrency={size}", "--without-mingle", "--without-gossip")
    with contextlib.closing(Program(broker, folder / "worker.log", "worker", *options, *extra)) as worker:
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


def _publishing(app: Any, count: int) -> dict[str, float]:
    nothing, add = app.tasks["nothing"], app.tasks["add"]

    def one_by_one(producer: Any = None) -> None:
        for _ in range(count):
            nothing.apply_async(producer=producer)

    def in_a_pipeline() -> None:  # use each broker's own batching
        is_own = app.conf.broker_url.startswith("raftcoord")
        with (
            app.producer_or_acquire() as producer,
            raftcoord.celery.pipeline() if is_own else producer.batch(),
        ):
            one_by_one(producer)

    nothing.delay()
    figures = {
        "sequential `delay()`, /s": _per_second(count, one_by_one),
        "publishing in a pipeline, /s": _per_second(count, in_a_pipeline),
        "publishing a group, /s": _per_second(count, group(add.s(n, n) for n in range(count)).delay),
    }
    app.control.purge()
    return figures


def _no_ops_per_second(app: Any, worker: contextlib.AbstractContextManager[None], count: int) -> float:
    """Queue `count` tasks between two timestamp tasks, start the worker, and return the throughput."""
    first = app.tasks["now"].delay()
    group(app.tasks["nothing"].s() for _ in range(count)).delay()
    last = app.tasks["now"].delay()
    with worker:
        seconds: float = last.get(TIMEOUT_S) - first.get(TIMEOUT_S)
    return count / seconds


def _with_results(app: Any, count: int) -> dict[str, float]:
    add, times_ms = app.tasks["add"], []
    for number in range(count // 4 + 20):
        began = time.perf_counter()
        if add.delay(number, 1).get(TIMEOUT_S) != number + 1:
            raise RuntimeError("a task returned the wrong result")
        times_ms.append((time.perf_counter() - began) * 1000)
    began = time.perf_counter()
    chord([add.s(number, 0) for number in range(count // 2)])(app.tasks["now"].si()).get(TIMEOUT_S)
    return {
        "task and result, median latency, ms": statistics.median(times_ms[20:]),
        f"chord of {count // 2:,} tasks, s": time.perf_counter() - began,
    }


def measure(broker: Broker, folder: Path, count: int) -> dict[str, float]:
    """Return all figures for one broker."""
    app = make_app(broker.url)
    app.set_current()
    figures = _publishing(app, count)
    for name, (pool, size) in POOLS.items():
        worker = _worker(broker, folder, pool, size)
        figures[f"no-op tasks, {name}, /s"] = _no_ops_per_second(app, worker, 2 * count)
    with _monitor(app):
        worker = _worker(broker, folder, *POOLS["2 processes"], "--task-events")
        figures["no-op tasks with events, 2 processes, /s"] = _no_ops_per_second(app, worker, 2 * count)
    with _worker(broker, folder, *POOLS["2 processes"]):
        return figures | _with_results(app, count)


def _round(name: str, data_dir: Path | None, count: int) -> dict[str, float]:
    """Measure one broker from a new process, which has no connections left from earlier rounds."""
    with (
        tempfile.TemporaryDirectory(dir=data_dir) as folder,
        BROKERS[name](Path(folder)) as broker,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as publisher,
    ):
        return publisher.submit(measure, broker._replace(cluster=None), Path(folder), count).result()


def main() -> None:
    """Run the benchmark and print a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--tasks", type=int, default=2000, help="number of tasks per measurement")
    parser.add_argument("--data-dir", type=Path, help="directory for the servers' data")
    arguments = parser.parse_args()
    if shutil.which("redis-server") is None:
        parser.error("redis-server is not installed; on Debian, run: apt-get install redis-server")
    rounds: dict[str, list[dict[str, float]]] = {name: [] for name in BROKERS}
    for number in range(arguments.rounds):
        for name in sorted(BROKERS, reverse=bool(number % 2)):
            print(f"round {number + 1} of {arguments.rounds}: {name}", flush=True)
            rounds[name].append(_round(name, arguments.data_dir, arguments.tasks))
    print("| figure | raftcoord | Redis | ratio |\n|---|---:|---:|---:|")
    for figure in rounds["Redis"][0]:
        own, other = ([one[figure] for one in rounds[name]] for name in BROKERS)
        ratio = statistics.median(mine / theirs for mine, theirs in zip(own, other, strict=True))
        shown = (
            f"{value:,.0f}" if value > 100 else f"{value:.2f}"
            for value in map(statistics.median, (own, other))
        )
        print(f"| {figure} | {' | '.join(shown)} | {ratio:.2f} |")


if __name__ == "__main__":
    main()
