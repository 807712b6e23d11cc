"""The sections of the Dask benchmark, with their targets."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from benchmarks.dask.comparison import Comparison
from benchmarks.dask.topics import PUBLISHER, SUBSCRIBER

Samples = Mapping[str, Sequence[float]]  # one turn's samples, by figure name


@dataclass(frozen=True, slots=True, kw_only=True)
class Section:
    """How to run one section, and the unit and target of its figures."""

    text: str
    count: int  # calls, messages or handles per turn
    unit: str
    workers: tuple[str, ...]
    threads: int
    on_old_dask: bool = False
    ratio_max: float | None = None
    ratio_min: float | None = None

    def compared(self, own: Sequence[Samples], other: Sequence[Samples]) -> list[Comparison]:
        """Return one comparison per figure, reducing each turn's samples to their median."""
        return [
            Comparison(
                name=name,
                unit=UNITS.get(name, self.unit),
                values=tuple(statistics.median(turn[name]) for turn in own),
                dask_values=tuple(statistics.median(turn[name]) for turn in other),
                ratio_max=self.ratio_max,
                ratio_min=self.ratio_min,
                value_max=VALUES_MAX.get(name),
            )
            for name in own[0]
        ]


SECTIONS: Final = {
    "calls": Section(
        text="median latency of Variable, Queue and Lock calls, in a client and inside a task",
        count=300,
        unit="ms",
        workers=("one",),
        threads=2,
        ratio_max=1.0,
    ),
    "contended": Section(
        text="throughput of eight tasks on two workers that increment under one lock, or drain one queue",
        count=2000,
        unit="/s",
        workers=("one", "two"),
        threads=4,
    ),
    "topics": Section(
        text="Pub/Sub throughput with 100 B messages, against a Dask release that still has them",
        count=5000,
        unit="/s",
        workers=(PUBLISHER, SUBSCRIBER),
        threads=12,
        on_old_dask=True,
        ratio_min=2.0,
    ),
    "handles": Section(
        text="resource use of 10,000 unpickled handles in a worker process",
        count=10_000,
        unit="",
        workers=("one",),
        threads=2,
    ),
}
VALUES_MAX: Final = {
    "handles, connections": 3,  # one per replica
    "handles, extra threads": 0,
    "handles, memory leaked per handle": 0.05,
}
UNITS: Final = {
    "handles, memory per handle": "KiB",
    "handles, memory leaked per handle": "KiB",
    "handles, unpickle time per handle": "µs",
}
