"""This replica's part in comparisons: it hashes its state at the point that the log names, and judges itself.

Invariants:
  1. The hash is of the state at exactly that point, whatever is applied meanwhile.
  2. If a majority has another hash, this replica stops: it may have given wrong answers, and must not lead.
  3. Every replica that took part counts what came out: the leader may be the one that has to stop.
  4. Hashing blocks the event loop for one slice at a time, and takes a third of the time at most: all
     replicas do it at once, and clients should not notice.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Iterable
from contextlib import closing
from typing import Final

from raftcoord.machine import Machine
from raftcoord.machine.outcome import HashCheckFinished, HashCheckStarted
from raftcoord.machine.snapshot import SnapshotSuperseded
from raftcoord.protocol.cluster import DIGEST_BYTES
from raftcoord.server.health.reports import Reports
from raftcoord.server.metrics import Metrics

PAUSE_S: Final = 0.002  # after each slice, which takes about 1 ms


class StateHasher:
    """Takes part in comparisons.

    Args:
        differs: called with the number of a comparison in which a majority has another state.
    """

    def __init__(
        self, *, machine: Machine, reports: Reports, metrics: Metrics, on_divergence: Callable[[int], None]
    ) -> None:
        self._machine, self._reports, self._metrics, self._on_divergence = (
            machine,
            reports,
            metrics,
            on_divergence,
        )
        self._current_check = 0  # the last comparison in which this process takes part
        self._agreed = HashCheckFinished(0, b"", 0)
        self._tasks: dict[asyncio.Task[None], None] = {}

    def __repr__(self) -> str:
        return f"<StateHasher tasks={len(self._tasks)} agreed={self._agreed.number}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether nothing is being hashed."""
        return not self._tasks

    def handle(self, comparisons: Iterable[HashCheckStarted | HashCheckFinished]) -> None:
        """Take in the comparisons that the log began or ended."""
        loop = asyncio.get_running_loop()
        for event in comparisons:
            if isinstance(event, HashCheckFinished):
                self._agreed = event
                if event.number == self._current_check:  # else it is from a time before the last start
                    self._metrics.comparisons["different" if event.different else "same"] += 1
                loop.call_soon(self._check_divergence)  # an engine cannot be stopped in the middle of a turn
                continue
            self._current_check = event.number
            if event.slices is None:
                self._report_digest(event.number, b"")
            else:
                task = loop.create_task(self._hash(event))
                self._tasks[task] = None
                task.add_done_callback(lambda task: self._tasks.pop(task, None))

    def on_restored(self) -> None:
        """A snapshot has replaced the state: the comparisons that it covers are skipped."""
        self._report_digest(self._machine.comparisons, b"")

    async def _hash(self, frozen: HashCheckStarted) -> None:
        assert frozen.slices is not None
        digest = hashlib.blake2b(digest_size=DIGEST_BYTES)
        with closing(frozen.slices) as slices:
            try:
                for data in slices:
                    digest.update(data)
                    await asyncio.sleep(PAUSE_S)
            except SnapshotSuperseded:  # the log must be shortened now; there will be another comparison
                self._report_digest(frozen.number, b"")
                return
        self._report_digest(frozen.number, digest.digest())
        self._check_divergence()

    def _report_digest(self, number: int, digest: bytes) -> None:
        if number > self._reports.own.compared:
            self._reports.update(compared=number, digest=digest)

    def _check_divergence(self) -> None:
        """Compare the own hash with that of a majority; whichever is known later calls this."""
        own = self._reports.own
        if own.digest and own.compared == self._agreed.number and own.digest != self._agreed.digest:
            self._on_divergence(own.compared)

    async def stop(self) -> None:
        """Give up what is being hashed."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
