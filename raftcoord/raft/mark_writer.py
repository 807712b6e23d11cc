"""Keeps the synced mark (`storage/journal/synced_mark.py`) close to the journal's end, off the commit path.

A disk can lose the batches after the mark without a trace, so the mark's lag is the window in which a lost
log tail goes undetected.

Invariants:
  1. A write of the mark starts at most `INTERVAL_S` after any batch is synced, or `DELAY_S` after a slow
     write ends. It does not wait for other disk work. One write runs at a time, so the mark never moves
     backwards.
  2. A replica that cannot write the mark stops. It would otherwise widen the window indefinitely.
"""

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from raftcoord.raft.turns import DeadlineTimer
from raftcoord.runtime import Clock, Disk
from raftcoord.runtime.disk import run_to_end
from raftcoord.storage.errors import journal_failed
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.journal.synced_mark import SyncedMark

DELAY_S: Final = 0.1  # keeps the mark's fsync out of the way of a short burst of writes
INTERVAL_S: Final = 0.5  # between writes under load


class MarkWriter:
    """Writes the synced mark in the background. The mark must be up to date when this object is created.

    Args:
        spawn: runs a coroutine as an engine task, in which an exception stops the engine.

    Attributes:
        is_scheduled: whether a write is planned or running, so that `schedule` can be skipped.
    """

    def __init__(
        self,
        disk: Disk,
        clock: Clock,
        data_dir: str,
        journal: Journal,
        spawn: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        self._disk, self._clock, self._journal = disk, clock, journal
        self._spawn = spawn
        self._mark = SyncedMark(disk, data_dir)
        self.file_path = self._mark.path
        self._marked: int | None = journal.synced.number  # None if the file is corrupt
        self._timer = DeadlineTimer(clock, self._start)
        self.is_scheduled = self._is_stopped = False
        self._started_at = float("-inf")

    def __repr__(self) -> str:
        return f"<MarkWriter marked={self._marked} scheduled={self.is_scheduled}>"

    def schedule(self) -> None:
        """Plan a write if the mark is behind the journal. Call this after each sync."""
        if not self.is_scheduled and not self._is_stopped and self._marked != self._journal.synced.number:
            self.is_scheduled = True
            self._timer.arm(max(self._clock.now() + DELAY_S, self._started_at + INTERVAL_S))

    def rewrite(self) -> None:
        """Plan a write because the file is corrupt or missing."""
        self._marked = None
        self.schedule()

    def stop(self) -> None:
        """Start no more background writes."""
        self._is_stopped = True
        self._timer.cancel()

    async def write(self) -> None:
        """Bring the mark up to date. Raises JournalFailed (invariant 2)."""
        synced, self._started_at = self._journal.synced, self._clock.now()
        if synced.number != self._marked:
            try:
                await run_to_end(self._disk, partial(self._mark.write, synced), is_urgent=True)
            except OSError as error:
                raise journal_failed("writing to", self.file_path, error) from error
            self._marked = synced.number

    def _start(self) -> None:
        self._spawn(self._write_and_continue())

    async def _write_and_continue(self) -> None:
        await self.write()
        self.is_scheduled = False
        self.schedule()
