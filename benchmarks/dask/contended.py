"""Measures jobs in which every worker thread competes for one object, and checks their results."""

import time
from collections.abc import Callable
from typing import Any, Final

from benchmarks.dask.objects import module_of

NAME: Final = "bench contended"
WARMUP_COUNT: Final = 5  # per task


def _increment(system: str, count: int) -> list[int]:
    objects = module_of(system)
    lock, counter = objects.Lock(NAME), objects.Variable(NAME)
    seen = []
    for _ in range(count):
        with lock:
            seen.append(counter.get())
            counter.set(seen[-1] + 1)
    return seen


def _count(system: str, count: int) -> list[int]:
    """Increment in each system's fastest way. Dask has no `add`, so it needs the lock."""
    if system == "dask":
        return _increment(system, count)
    counter = module_of(system).Variable(NAME)
    return [counter.add(1) - 1 for _ in range(count)]


def _drain(system: str, count: int) -> list[int]:
    queue = module_of(system).Queue(NAME)
    return [queue.get() for _ in range(count)]


def measure(client: Any, system: str, count: int) -> dict[str, list[float]]:
    """Return each job's increments or items per second."""
    objects, threads = module_of(system), sum(client.nthreads().values())
    queue = objects.Queue(NAME)

    def rate(job: Callable[[str, int], list[int]], tasks: int, share: int) -> float:
        objects.Variable(NAME).set(0)
        began = time.perf_counter()
        results = client.gather(client.map(job, [system] * tasks, count=share, pure=False))
        elapsed_s = time.perf_counter() - began
        if sorted(number for result in results for number in result) != list(range(tasks * share)):
            raise RuntimeError(f"{system} lost or repeated a number in {job.__name__}")
        return sum(map(len, results)) / elapsed_s

    for share in (WARMUP_COUNT, max(1, count // threads)):
        for number in range(threads * share):
            queue.put(number)
        rates = {
            "locked increments": [rate(_increment, threads, share)],
            "add, in looping tasks": [rate(_count, threads, share)],
            "add, once per task": [rate(_count, threads * share, 1)],
            "draining a queue": [rate(_drain, threads, share)],
        }
    return rates
