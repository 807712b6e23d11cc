"""Measures two jobs in which every worker thread competes for one object, and checks their results."""

from __future__ import annotations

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


def _drain(system: str, count: int) -> list[int]:
    queue = module_of(system).Queue(NAME)
    return [queue.get() for _ in range(count)]


def measure(client: Any, system: str, count: int) -> dict[str, list[float]]:
    """Return each job's increments or items per second."""
    objects, tasks = module_of(system), sum(client.nthreads().values())
    queue = objects.Queue(NAME)

    def rate(job: Callable[[str, int], list[int]], share: int) -> float:
        began = time.perf_counter()
        results = client.gather(client.map(job, [system] * tasks, count=share, pure=False))
        elapsed_s = time.perf_counter() - began
        if sorted(number for result in results for number in result) != list(range(tasks * share)):
            raise RuntimeError(f"{system} lost or repeated a number in {job.__name__}")
        return sum(map(len, results)) / elapsed_s

    for share in (WARMUP_COUNT, max(1, count // tasks)):
        objects.Variable(NAME).set(0)
        for number in range(tasks * share):
            queue.put(number)
        rates = {"locked increments": [rate(_increment, share)], "draining a queue": [rate(_drain, share)]}
    return rates
