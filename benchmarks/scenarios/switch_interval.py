"""What a CPU-bound thread costs the blocking client, and what a shorter switch interval costs such threads.

Invariants:
  1. The switch intervals alternate within each round, and the interpreter's interval is restored afterward.
"""

import contextlib
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.harness.figures import Figure, Series, run_sections
from benchmarks.systems.raftcoord_replicas import RAFTCOORD
from raftcoord import Client, Lock, Variable

SECTION: Final = "switch-interval"
DEFAULT_INTERVAL_S: Final = 0.005
SHORT_INTERVAL_S: Final = 0.0005
LOOP_ITERATIONS: Final = 10_000


def _compute(stop: threading.Event) -> int:
    """Run pure-Python loops until `stop` is set, and return their number."""
    loops = 0
    while not stop.is_set():
        for _ in range(LOOP_ITERATIONS):
            pass
        loops += 1
    return loops


@contextlib.contextmanager
def _busy_threads(count: int) -> Iterator[list[Future[int]]]:
    stop = threading.Event()
    with ThreadPoolExecutor(max(1, count)) as threads:
        try:
            yield [threads.submit(_compute, stop) for _ in range(count)]
        finally:
            stop.set()


def _increments_per_s(client: Client, busy_threads: int, seconds: float) -> float:
    lock, counter = Lock("counter", client=client), Variable("counter", client=client)
    counter.set(0)
    with _busy_threads(busy_threads):
        began = time.perf_counter()
        while (elapsed_s := time.perf_counter() - began) < seconds:
            with lock:
                counter.set(counter.get() + 1)
    return float(counter.get() / elapsed_s)


def _loops_per_s(busy_threads: int, seconds: float) -> float:
    began = time.perf_counter()
    with _busy_threads(busy_threads) as loops:
        time.sleep(seconds)
    return sum(each.result() for each in loops) / (time.perf_counter() - began)


def _at_interval(interval_s: float, rate: Callable[[], float]) -> float:
    previous_s = sys.getswitchinterval()
    sys.setswitchinterval(interval_s)
    try:
        return rate()
    finally:
        sys.setswitchinterval(previous_s)


def _figures(rounds: int, seconds: float, folder: Path) -> Iterator[Figure]:
    with RAFTCOORD.start(folder) as cluster, Client(cluster.address, set_as_default=False) as client:
        rates = {
            "locked increments, no other thread": partial(_increments_per_s, client, 0, seconds),
            "locked increments, beside one CPU-bound thread": partial(_increments_per_s, client, 1, seconds),
            "loops of three CPU-bound threads, no calls": partial(_loops_per_s, 3, seconds),
        }
        for name, rate in rates.items():
            values = [
                _at_interval(interval_s, rate)
                for interval_s in (DEFAULT_INTERVAL_S, SHORT_INTERVAL_S) * rounds
            ]
            short = {f"{1000 * SHORT_INTERVAL_S:g} ms": Series(values=tuple(values[1::2]))}
            yield Figure(name=name, unit="/s", section=SECTION, values=tuple(values[::2]), others=short)


def measure(
    sections: set[str], *, rounds: int, seconds: float, folder: Path, say: Callable[[str], None]
) -> Iterator[Figure]:
    """Yield the figures if the section is selected. `Figure.values` are for the default interval."""
    return run_sections({SECTION: _figures(rounds, seconds, folder)}, sections, say)
