"""Reads the journal after a stop of any kind, and distinguishes a torn tail from damage.

Batches are numbered without a gap through all files. If batch b is the last of an unbroken run from the
start, then batch b+1 follows, and:

Invariants:
  1. Batch b+2 is written only after b+1 was synced. So if the head of another batch verifies, then b+1 was
     durable, perhaps acknowledged, and is now lost. That is damage, and no file is changed. The same is true
     if b+1 arrived as a whole (`batch_format.py`), and does not verify.
  2. Otherwise b+1 was never acknowledged. Its remains are removed, durably, before the next append, so that
     no later recovery can take them for data.
  3. All files except the last one in use contain whole batches and zeros. A file that is missing between two
     others, or a file whose header does not verify, is damage.
  4. The first batch of every file states term and vote, so that removing older files never loses them.
  5. If that batch then begins the log anew, damage in older files does not matter: they were about to go.
  6. If a mark names a later batch than the last one (`synced_mark.py`), that is lost. That is damage, too.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Sequence
from itertools import pairwise

import msgspec

from raftcoord.runtime import Disk
from raftcoord.storage.errors import (
    DurableMark,
    IntactPrefix,
    JournalDamaged,
    NewerFormat,
    journal_damaged,
    journal_failed,
    newer_format,
)
from raftcoord.storage.journal.memory_log import HARD_STATE, MemoryLog, resets_log
from raftcoord.storage.journal.segment import (
    HEADER_BYTES,
    TEMPORARY_SUFFIX,
    Segment,
    StoredSegment,
    segment_name,
    segment_number,
)
from raftcoord.storage.journal.synced_mark import SyncedBatch

logger = logging.getLogger(__name__)


class RecoveredJournal(msgspec.Struct, frozen=True):
    """The recovered log. `closed` are the numbers of the files before the active one, in order."""

    log: MemoryLog
    active: Segment
    spare: Segment | None
    closed: tuple[int, ...]
    next_batch: int


def recover(disk: Disk, directory: str, synced: SyncedBatch | None = None) -> RecoveredJournal | None:
    """Read and verify all files, and cut a torn tail. Return None if there is no file.

    Args:
        synced: the mark, if there is one.

    Raises:
        JournalDamaged: durable data is damaged or missing; the files are unchanged.
        JournalFailed: the disk failed.
        FatalError: a newer release has written them.
    """
    try:
        numbers = _segment_numbers(disk, directory)
        if not numbers:
            return None
        try:
            return _recover(disk, directory, (), numbers, synced)
        except JournalDamaged as error:
            first = _last_rewrite_position(disk, directory, numbers)
            if error.intact_prefix is None or not first or error.intact_prefix.number >= numbers[first]:
                raise
            logger.warning("journal_was_written_anew error=%s", error)
        return _recover(disk, directory, numbers[:first], numbers[first:], synced)
    except OSError as error:
        raise journal_failed("recovering from", directory, error) from error


def _recover(
    disk: Disk, directory: str, obsolete: Sequence[int], numbers: Sequence[int], synced: SyncedBatch | None
) -> RecoveredJournal:
    """Read these files; see `recover`. The needless ones can be removed."""
    replay = _WalReplay(disk, directory, obsolete)
    try:
        for number in numbers:
            replay.replay_segment(_read_segment(disk, directory, number, replay.durable_mark))
        replay.check_tail_not_lost(synced)
        return replay.finish()
    except JournalDamaged as error:
        error.intact_prefix = error.intact_prefix or replay.intact_prefix
        replay.close()
        raise
    except BaseException:
        replay.close()
        raise


def _last_rewrite_position(disk: Disk, directory: str, numbers: Sequence[int]) -> int:
    """Return which of these files is the last one that begins with the whole log; 0 if none does."""
    for position in range(len(numbers) - 1, 0, -1):
        with (
            contextlib.suppress(JournalDamaged),
            contextlib.closing(_read_segment(disk, directory, numbers[position])) as stored,
        ):
            batch = stored.batch_at(HEADER_BYTES)
            if batch is not None and resets_log(batch.body):
                return position
    return 0


def _segment_numbers(disk: Disk, directory: str) -> list[int]:
    # If the process was killed between rename and sync, a name is visible but not durable. Without this sync,
    # acknowledged batches in that file would be lost with it at the next power failure.
    disk.sync_directory(directory)
    names = disk.list_directory(directory)
    for name in names:
        if name.endswith(TEMPORARY_SUFFIX):
            disk.remove(f"{directory}/{name}")
    numbers = sorted(number for name in names if (number := segment_number(name)) is not None)
    for before, number in pairwise(numbers):
        if number != before + 1:
            intact_prefix = IntactPrefix(before + 1, HEADER_BYTES, None)
            raise journal_damaged(
                f"{directory}/{segment_name(before + 1)}", "the file is missing", intact_prefix=intact_prefix
            )
    return numbers


def _read_segment(
    disk: Disk, directory: str, number: int, durable_mark: DurableMark | None = None
) -> StoredSegment:
    try:
        return StoredSegment(disk=disk, directory=directory, number=number)
    except NewerFormat as error:
        raise newer_format(f"{directory}/{segment_name(number)}", error) from error
    except ValueError as error:
        intact_prefix = IntactPrefix(number, HEADER_BYTES, durable_mark)
        raise journal_damaged(
            f"{directory}/{segment_name(number)}", str(error), intact_prefix=intact_prefix
        ) from error


class _WalReplay:
    """The run of batches so far. It ends in file `_tail` at byte `_end`; its last batch starts at `_last`."""

    def __init__(self, disk: Disk, directory: str, obsolete: Sequence[int]) -> None:
        self._disk = disk
        self._directory = directory
        self._log = MemoryLog()
        self._tail: StoredSegment | None = None
        self._end = HEADER_BYTES
        self._last = HEADER_BYTES
        self._expected: int | None = None
        self._closed = [*obsolete]
        self._unused: list[StoredSegment] = []

    def __repr__(self) -> str:
        return f"<_WalReplay {self._tail!r} end={self._end} expected={self._expected} log={self._log!r}>"

    @property
    def intact_prefix(self) -> IntactPrefix | None:
        """The run so far, if what comes next is damaged."""
        return (
            None if self._tail is None else IntactPrefix(self._tail.number, self._end, self._log.durable_mark)
        )

    @property
    def durable_mark(self) -> DurableMark | None:
        """What the replica had reached with the run."""
        return None if self._tail is None else self._log.durable_mark

    def replay_segment(self, stored: StoredSegment) -> None:
        """Continue with the next file."""
        tail = self._tail
        if tail is None:
            self._expected = 1 if stored.number == 1 else None
            self._replay_batches(stored)
            if stored.number > 1 and self._end == HEADER_BYTES:
                raise journal_damaged(
                    stored.path, "no batch verifies, though older files were removed", offset=self._end
                )
            return
        first = stored.batch_at(HEADER_BYTES)
        is_next = first is not None and first.number == self._expected and not self._unused
        self._unused.append(stored)
        if not is_next:
            self._check_tail_is_torn(stored, HEADER_BYTES)
            return
        if tail.written_end() > self._end:
            raise journal_damaged(
                tail.path, "bytes that belong to no batch, in a file that was full", offset=self._end
            )
        tail.close()
        self._closed.append(tail.number)
        self._replay_batches(self._unused.pop())

    def _replay_batches(self, stored: StoredSegment) -> None:
        self._tail, self._end, self._last = stored, HEADER_BYTES, HEADER_BYTES
        while (batch := stored.batch_at(self._end)) is not None:
            if self._expected not in (None, batch.number):
                break
            if self._end == HEADER_BYTES and batch.body[0] != HARD_STATE:
                raise journal_damaged(
                    stored.path, "the file does not begin with term and vote", offset=self._end
                )
            try:
                self._log.replay(batch.body, stored.number)
            except ValueError as error:
                raise journal_damaged(stored.path, str(error), offset=self._end) from error
            self._last, self._end, self._expected = self._end, batch.end, batch.number + 1
        self._check_tail_is_torn(stored, self._end)

    def _check_tail_is_torn(self, stored: StoredSegment, offset: int) -> None:
        """The next batch should be at `offset` of this file: raise JournalDamaged if it was there."""
        assert self._tail is not None
        for at, head in stored.heads_after(offset):
            if (at, head.number) != (offset, self._expected) or stored.batch_at(at) is not None:
                raise journal_damaged(
                    self._tail.path,
                    f"batch {self._expected} does not verify, but batch {head.number} behind it does "
                    f"({stored.path} at byte {at}), so it had been synced",
                    offset=self._end,
                )
        if stored.written_end() > offset and not stored.is_torn(offset):
            raise journal_damaged(
                stored.path, f"batch {self._expected} was written whole, and does not verify", offset=offset
            )

    def check_tail_not_lost(self, synced: SyncedBatch | None) -> None:
        """Raise JournalDamaged if the journal ends before a batch that was synced."""
        assert self._tail is not None
        if synced is not None and synced.number >= (self._expected or 1):
            intact_prefix = IntactPrefix(self._tail.number, self._end, synced.durable_mark, is_tail_lost=True)
            what = f"batch {synced.number} had been synced, and is lost"
            raise journal_damaged(self._tail.path, what, offset=self._end, intact_prefix=intact_prefix)

    def finish(self) -> RecoveredJournal:
        """Cut the torn tail and return the result."""
        tail = self._tail
        assert tail is not None
        spare = self._reopen_next(tail.number + 1)
        torn_bytes = tail.written_end() - self._end
        if torn_bytes > 0:
            logger.warning("journal_tail_cut path=%s offset=%d bytes=%d", tail.path, self._end, torn_bytes)
        return RecoveredJournal(
            log=self._log,
            active=tail.reopen(offset=self._end, rewrite_from=self._last),
            spare=spare,
            closed=tuple(self._closed),
            next_batch=self._expected or 1,
        )

    def close(self) -> None:
        """Close all files; for when recovery fails."""
        for stored in filter(None, (self._tail, *self._unused)):
            stored.close()

    def _reopen_next(self, next_number: int) -> Segment | None:
        """Return the next file if it exists; blank it again if it begins with a torn batch."""
        spare = None
        for stored in self._unused:
            if stored.number == next_number:
                spare = stored.reopen(offset=HEADER_BYTES, rewrite_from=HEADER_BYTES)
            else:
                stored.close()
        return spare
