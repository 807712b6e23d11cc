"""Measures the longest write pause during admin operations on a store of 200,000 variables.

One client writes continuously, and the pause is the longest gap between two responses during the operation.
Other processes cause pauses too, so the client is then observed for the same duration as a baseline.

Invariants:
  1. The pause is measured from the last response before the operation started.
  2. No acknowledged write may be lost: the last value written must be there at the end.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import uvloop

from benchmarks.harness.admin_actions import Operator
from benchmarks.harness.clusters import fill, raftcoord_cluster
from benchmarks.harness.figures import Figure
from benchmarks.harness.writer import SETTLE_S, Writer, longest_pause_s
from raftcoord import aio

REPETITIONS: Final = 10
VALUE: Final = b"x" * 100
SECTIONS: Final[dict[str, dict[str, Callable[[Operator], None]]]] = {
    "verify": {"a corruption check": Operator.verify},
    "backup": {"a backup": Operator.backup},
    "members": {"member addition": Operator.join, "member replacement": Operator.replace},
}


@dataclass(frozen=True, slots=True)
class Pauses:
    """One operation's results per repetition: the longest pause during and after it, and its duration."""

    operation: str
    busy_ms: list[float] = field(default_factory=list)
    idle_ms: list[float] = field(default_factory=list)
    took_s: list[float] = field(default_factory=list)

    async def measure(self, writer: Writer, work: Callable[[], None]) -> None:
        """Measure one repetition."""
        busy_ms, took_s = await _pause_ms(writer, work)
        await asyncio.sleep(SETTLE_S)
        idle_ms, _ = await _pause_ms(writer, lambda: time.sleep(took_s))
        self.busy_ms.append(busy_ms)
        self.idle_ms.append(idle_ms)
        self.took_s.append(took_s)

    def figures(self, section: str) -> list[Figure]:
        """Return the figures for the report."""
        pauses = {
            f"longest write pause during {self.operation}": self.busy_ms,
            f"baseline after {self.operation}": self.idle_ms,
        }
        return [
            *(
                Figure(
                    name=f"{name}, {statistic} of {len(values)}",
                    unit="ms",
                    section=section,
                    values=tuple(values),
                    statistic=statistic,
                )
                for name, values in pauses.items()
                for statistic in ("median", "worst")
            ),
            Figure(
                name=f"duration of {self.operation}", unit="s", section=section, values=tuple(self.took_s)
            ),
        ]


async def _pause_ms(writer: Writer, work: Callable[[], None]) -> tuple[float, float]:
    """Run `work`, and return the writer's longest pause in ms and the duration in seconds."""
    writer.answered_at.clear()
    await writer.wait_answered_since(time.perf_counter())
    began = time.perf_counter()
    await asyncio.to_thread(work)
    ended = time.perf_counter()
    await writer.wait_answered_since(ended)
    return 1000 * longest_pause_s(writer.answered_at, began), ended - began


async def _measure(operator: Operator, section: str, repetitions: int) -> list[Pauses]:
    found = {name: Pauses(name) for name in SECTIONS[section]}
    async with aio.Client(operator.address) as client:
        writer = Writer(aio.Variable("pauses", client=client))
        writing = asyncio.create_task(writer.run())
        try:
            for _ in range(repetitions):
                for name, work in SECTIONS[section].items():
                    await found[name].measure(writer, lambda: work(operator))  # noqa: B023
                await asyncio.to_thread(operator.tidy_up)
                await asyncio.sleep(SETTLE_S)
        finally:
            writing.cancel()
            await asyncio.wait([writing])
            if not writing.cancelled() and (error := writing.exception()):
                raise RuntimeError("the writer failed") from error
        await writer.check()
    return list(found.values())


def measure(
    sections: set[str], *, variables: int, repetitions: int, folder: Path, say: Callable[[str], None]
) -> list[Figure]:
    """Run each of `SECTIONS` that is in `sections`, and return the figures."""
    figures: list[Figure] = []
    chosen = [section for section in SECTIONS if section in sections]
    if not chosen:
        return []
    with (
        raftcoord_cluster(folder, verify_every_s=0) as cluster,
        Operator(cluster.address, cluster.settings, folder) as operator,
    ):
        fill(cluster.address, variables, lambda number: f"variable-{number}", lambda _: VALUE)
        for section in chosen:
            for pauses in uvloop.run(_measure(operator, section, repetitions)):
                for moment, values in (("during", pauses.busy_ms), ("after", pauses.idle_ms)):
                    shown = " ".join(f"{pause:.0f}" for pause in sorted(values))
                    say(f"{section}: longest pauses {moment} {pauses.operation}: {shown} ms")
                figures += pauses.figures(section)
    return figures
