"""One measurement of one row, and the CPU time that it counts.

Invariants:
  1. Only the `timed` block counts, and every replica has applied its log at both ends of the block.
  2. Each turn has its own client and object names, and checks its result.
"""

import contextlib
import gc
import itertools
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Concatenate, Final, ParamSpec

import uvloop

import raftcoord
from benchmarks.harness.clusters import REPLICAS, RaftcoordCluster
from benchmarks.harness.host import reaped_cpu_s, scheduled_s
from raftcoord import aio

_P = ParamSpec("_P")
_SERIALS: Final = itertools.count()
_STATUS_TIMEOUT_S: Final = 30.0
_SETTLE_S: Final = 0.1  # followers learn of the last commit from a heartbeat


@dataclass(frozen=True, slots=True)
class Cost:
    """The cost of one call or job. `client_us` includes commands and the gateway."""

    client_us: float
    replicas_us: float
    entries: float

    @property
    def total_us(self) -> float:
        return self.client_us + self.replicas_us


class Turn:
    """What a row needs to measure `count` calls or jobs."""

    cost: Cost

    def __init__(self, cluster: RaftcoordCluster, folder: Path, count: int, scale: float) -> None:
        self.cluster, self.folder, self._scale = cluster, folder, scale
        self.name = f"turn-{next(_SERIALS)}"
        self.count = self.scaled(count)

    def scaled(self, size: int) -> int:
        return max(1, round(size * self._scale))

    @contextlib.contextmanager
    def timed(self, client_cpu_s: Callable[[], float] | None = None) -> Iterator[None]:
        """Measure the block. By default, the client is this process and the commands that it runs."""
        client_cpu_s = client_cpu_s or (lambda: time.process_time() + reaped_cpu_s())
        gc.collect()  # or the row would pay for the garbage of earlier rows
        while (first_index := self._applied_index()) is None:
            time.sleep(_SETTLE_S)
        replicas_began_s, client_began_s = self._replicas_cpu_s(), client_cpu_s()
        yield
        client_s, last_index = client_cpu_s() - client_began_s, None
        while last_index is None:
            time.sleep(_SETTLE_S)
            replicas_s = self._replicas_cpu_s() - replicas_began_s  # first, because a status takes CPU time
            last_index = self._applied_index()
        entries = last_index - first_index
        self.cost = Cost(1e6 * client_s / self.count, 1e6 * replicas_s / self.count, entries / self.count)

    def _replicas_cpu_s(self) -> float:
        return sum(map(scheduled_s, self.cluster.pids))

    def _applied_index(self) -> int | None:
        """Return the log's last index, or None unless every replica has applied it."""
        statuses = [self.cluster.local.status(index, _STATUS_TIMEOUT_S) for index in range(REPLICAS)]
        last_index: int = max(status["last_index"] for status in statuses)
        return last_index if all(status["applied_index"] == last_index for status in statuses) else None


Row = Callable[[Turn], None]


@dataclass(frozen=True, slots=True)
class Family:
    """Rows that do comparable work, `count` times each. The first row is the baseline of the others."""

    name: str
    count: int
    rows: Mapping[str, Row]


def on_loop(row: Callable[Concatenate[Turn, _P], Awaitable[None]]) -> Callable[Concatenate[Turn, _P], None]:
    """Run a row on a new event loop, with an asyncio client as the default."""

    def run(turn: Turn, /, *arguments: _P.args, **options: _P.kwargs) -> None:
        async def main() -> None:
            async with aio.Client(turn.cluster.address):
                await row(turn, *arguments, **options)

        uvloop.run(main())

    return run


def blocking(row: Callable[Concatenate[Turn, _P], None]) -> Callable[Concatenate[Turn, _P], None]:
    """Run a row with a blocking client as the default."""

    def run(turn: Turn, /, *arguments: _P.args, **options: _P.kwargs) -> None:
        with raftcoord.Client(turn.cluster.address):
            row(turn, *arguments, **options)

    return run
