"""Salvages the readable parts of a possibly corrupt WAL, without modifying it."""

from raftcoord.runtime import Disk
from raftcoord.storage.errors import DurableMark
from raftcoord.storage.journal.batch_format import Batch
from raftcoord.storage.journal.memory_log import Entry, MemoryLog
from raftcoord.storage.journal.segment import HEADER_BYTES, StoredSegment, segment_name, segment_numbers


class JournalRuns:
    """A WAL split into runs of consecutive valid batches. An intact WAL has a single run.

    Attributes:
        logs: the entries and hard state of each run, oldest first.
        gaps: a description of each missing or corrupt part.
        gaps_before_last_run: how many of the gaps precede the last run.
        last_batch: the number of the last valid batch, or 0.
        last_mark: the durable mark in that batch's header; None in format 1.
        last_membership: the term, index and command of the latest membership entry, even if a log repair has
            cleared the log since.
    """

    def __init__(self, disk: Disk, directory: str) -> None:
        self._disk, self._directory = disk, directory
        self._expected: int | None = None  # the next batch number; None at the start of a run
        self.logs: list[MemoryLog] = []
        self.gaps: list[str] = []
        self.gaps_before_last_run = 0
        self._cleared: list[list[Entry]] = []
        self.last_batch = 0
        self.last_mark: DurableMark | None = None
        self.last_membership = (0, 0, b"")

    def __repr__(self) -> str:
        return f"<JournalRuns {self.logs!r} gaps={self.gaps}>"

    @property
    def entry_runs(self) -> list[list[Entry]]:
        """Every sequence of consecutive entries, including those that a later batch has cleared."""
        return [run for run in (*self._cleared, *(log.entries for log in self.logs)) if run]

    def read(self) -> None:
        """Read all segments, and fill in `logs` and `gaps`."""
        numbers = segment_numbers(self._disk, self._directory)
        for position, number in enumerate(numbers):
            if position and number != numbers[position - 1] + 1:
                self._record_gap(segment_name(numbers[position - 1] + 1), "the file is missing")
            try:
                stored = StoredSegment(disk=self._disk, directory=self._directory, number=number)
            except (OSError, ValueError) as error:
                self._record_gap(segment_name(number), str(error))
                continue
            try:
                self._read_file(stored)
            finally:
                stored.close()
        if not self.logs and numbers != [1]:
            self.gaps.append(f"{self._directory}: the log entries are missing")

    def _record_gap(self, name: str, problem: str) -> None:
        self.gaps.append(f"{self._directory}/{name}: {problem}")
        self._expected = None

    def _read_file(self, stored: StoredSegment) -> None:
        name, at, last_at = segment_name(stored.number), HEADER_BYTES, 0
        while True:
            while (batch := stored.batch_at(at)) is not None:
                self._replay_batch(stored, batch)
                last_at, at = at, batch.end
            if last_at and (head := stored.head_at(last_at)) is not None:
                self.last_mark = head.durable_mark
            # Invalid bytes after the last batch may be a torn write. If a valid batch follows them, they had
            # been synced, and this is corruption.
            following = next(
                (position for position, _ in stored.heads_after(at) if stored.batch_at(position)), None
            )
            if following is None and (stored.written_end() <= at or stored.is_torn(at)):
                return
            self._record_gap(name, f"corrupt batch at byte {at}")
            if following is None:
                return
            at = following

    def _replay_batch(self, stored: StoredSegment, batch: Batch) -> None:
        number = batch.number
        if number != self._expected:
            if self._expected is not None:
                self._record_gap(segment_name(stored.number), f"batch {self._expected} is missing")
            self.logs.append(MemoryLog())
            self.gaps_before_last_run = len(self.gaps)
        self.last_batch, self._expected = number, number + 1
        log = self.logs[-1]
        entries = log.entries
        try:
            log.replay(batch.body, stored.number)
        except ValueError as error:
            self._record_gap(segment_name(stored.number), f"batch {number}: {error}")
        if log.entries is not entries:
            self._cleared.append(entries)
        if log.members:
            index, term = log.members[-1]
            self.last_membership = (term, index, log.entries[index - log.first_index][0])
