"""The rate of settings reads with and without `max_age`, on three replicas.

Invariants:
  1. Each round measures every kind of read in turn, through the same blocking client and typed variable.
  2. A rate includes the reads that refresh the cache.
"""

import time
from collections.abc import Callable, Container
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benchmarks.harness.figures import Figure
from raftcoord import Client, LocalCluster, Variable

SECTION: Final = "max-age"
MAX_AGE_S: Final = 1.0


@dataclass
class _Settings:
    rate: int
    hosts: list[str]
    is_paused: bool


def _per_second(read: Callable[[], object], seconds: float) -> float:
    started_at, reads = time.perf_counter(), 0
    while (elapsed_s := time.perf_counter() - started_at) < seconds or not reads:
        read()
        reads += 1
    return reads / elapsed_s


def measure(
    sections: Container[str], *, rounds: int, seconds: float, folder: Path, say: Callable[[str], None]
) -> list[Figure]:
    """Return the rates and the speed-up, if the section is selected."""
    if SECTION not in sections:
        return []
    plain, cached, new_handles = [], [], []
    with LocalCluster(3, folder / SECTION) as cluster, Client(cluster.address) as client:

        def new_handle() -> Variable[_Settings]:
            return Variable("settings", client, type=_Settings)

        variable = new_handle()
        variable.set(_Settings(100, ["db1:5432", "db2:5432"], is_paused=False))
        for _ in range(rounds):
            plain.append(_per_second(variable.get, seconds))
            cached.append(_per_second(lambda: variable.get(max_age=MAX_AGE_S), seconds))
            new_handles.append(_per_second(lambda: new_handle().get(max_age=MAX_AGE_S), seconds))
            say(f"settings reads: {plain[-1]:,.0f}/s, and {cached[-1]:,.0f}/s with max_age")
    rows = (
        ("settings reads", "/s", plain),
        (f"with max_age={MAX_AGE_S:g}", "/s", cached),
        (f"with max_age={MAX_AGE_S:g}, and a new handle for each read", "/s", new_handles),
        ("speed-up with max_age", "times", [fast / slow for slow, fast in zip(plain, cached, strict=True)]),
    )
    return [
        Figure(name=name, unit=unit, section=SECTION, values=tuple(values)) for name, unit, values in rows
    ]
