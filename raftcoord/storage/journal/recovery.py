"""WAL crash recovery: replays the journal, and tells a torn tail from corruption.

A torn tail is an interrupted write that was never acknowledged, so it is safe to truncate. Corruption affects
synced data, and is left to log repair (`storage/repair.py`).

Batches are numbered consecutively across all segments. Let b be the last batch of the unbroken run of valid
batches from the start.

Invariants:
  1. Batch b+2 is written only after b+1 was synced. So if any header after b+1's verifies, b+1 was durable,
     may have been acknowledged, and is now lost. That is corruption, and no file is modified. The same holds
     if b+1 was written completely (`batch_format.py`) but does not verify.
  2. Otherwise b+1 was never acknowledged, unless invariant 6 applies. Its remains are durably zeroed before
     the next append, so that a later recovery cannot mistake them for data.
  3. Every segment before the active one holds only complete batches and zeros. A gap in the segment numbers,
     or an invalid segment header, is corruption.
  4. The first batch of every segment starts with the hard state, so deleting older segments never loses the
     term or the vote.
  5. If that batch goes on to rewrite the whole log, or the snapshot covers the segment's first entry, older
     segments are obsolete. Gaps and corruption in them are harmless: they could have been deleted.
  6. If the synced mark (`synced_mark.py`) names a batch after b, or describes its batch differently, the tail
     was lost. That is corruption too.
"""

import contextlib
import logging
from collections.abc import Sequence
from itertools import pairwise

import msgspec

from raftcoord.runtime import Disk
from raftcoord.storage.errors import (
    DurableMark,
    JournalDamaged,
    LogEndUnproven,
    NewerFormat,
    journal_damaged,
    journal_failed,
    newer_format,
)
from raftcoord.storage.journal.memory_log import HARD_STATE, MemoryLog, first_entry_index, resets_log
from raftcoord.storage.journal.segment import (
    HEADER_BYTES,
    TEMPORARY_SUFFIX,
    Segment,
    StoredSegment,
    segment_name,
    segment_numbers,
)
from raftcoord.storage.journal.synced_mark import SyncedBatch

logger = logging.getLogger(__name__)


class RecoveredJournal(msgspec.Struct, frozen=True):
    """The result of recovery.

    Attributes:
        durable_mark: the mark that was recorded for the last batch. It is ahead of `log` after a log repair,
            or if entries are missing.
        closed: the number and end offset of each segment before the active one, in order.
    """

    log: MemoryLog
    durable_mark: DurableMark
    active: Segment
    spare: Segment | None
    closed: tuple[tuple[int, int], ...]
    next_batch: int


def recover(
    disk: Disk,
    directory: str,
    synced: SyncedBatch | None = None,
    *,
    snapshot_index: int = 0,
    has_vote_floor: bool = False,
) -> RecoveredJournal | None:
    """Replay and verify all segments, and truncate a torn tail. Return None if there are no segments.

    Args:
        synced: the synced mark, if there is one.
        snapshot_index: the last entry that a verified snapshot covers, or 0.
        has_vote_floor: a log repair may have been interrupted. Corrupt older segments are then reported, so
            that the repair archives them: they may hold the only copy of entries or of the membership.

    Raises:
        JournalDamaged: synced data is corrupt or missing. The segments are unchanged.
        JournalFailed: the disk failed.
        FatalError: a newer release wrote the segments.
    """
    try:
        numbers = _segment_numbers(disk, directory)
        if not numbers:
            return None
        try:
            return _recover(disk, directory, (), numbers, synced)
        except JournalDamaged as error:
            # The replica may have found this corruption already, rewritten its log, and crashed before
            # removing the corrupt segment. Or the directory was copied over an older copy (invariant 5).
            first = 0 if has_vote_floor else _count_obsolete(disk, directory, numbers, snapshot_index)
            if not first:
                raise
            recovered = _recover(disk, directory, numbers[:first], numbers[first:], synced)
            logger.warning("journal_was_written_anew error=%s", error)
            return recovered
    except OSError as error:
        raise journal_failed("recovering from", directory, error) from error


def _recover(
    disk: Disk, directory: str, obsolete: Sequence[int], numbers: Sequence[int], synced: SyncedBatch | None
) -> RecoveredJournal:
    """Replay the segments in `numbers`. Those in `obsolete` are not read, and are deleted later."""
    for before, number in pairwise(numbers):
        # Segments are deleted oldest first, so no crash can leave a gap (invariant 3).
        if number != before + 1:
            raise journal_damaged(f"{directory}/{segment_name(before + 1)}", "the file is missing")
    replay = _WalReplay(obsolete, synced)
    try:
        for number in numbers:
            replay.replay_segment(_read_segment(disk, directory, number))
        replay.check_tail_not_lost()
        return replay.finish()
    except BaseException:
        replay.close()
        raise


def _count_obsolete(disk: Disk, directory: str, numbers: Sequence[int], snapshot_index: int) -> int:
    """Return how many segments at the start of `numbers` are obsolete (invariant 5)."""
    for position in range(len(numbers) - 1, 0, -1):
        with (
            contextlib.suppress(JournalDamaged),
            contextlib.closing(_read_segment(disk, directory, numbers[position])) as stored,
        ):
            if _supersedes_older(stored, snapshot_index):
                return position
    return 0


def _supersedes_older(stored: StoredSegment, snapshot_index: int) -> bool:
    batch = stored.batch_at(HEADER_BYTES)
    if batch is not None and resets_log(batch.body):
        return True
    while batch is not None:
        # Starting right after the snapshot is not enough. Only the term of the entry at the snapshot's index
        # shows whether the later entries are a deposed leader's (Raft, 7).
        if (index := first_entry_index(batch.body)) is not None:
            return index <= snapshot_index
        batch = stored.batch_at(batch.end)
    return False


def _segment_numbers(disk: Disk, directory: str) -> list[int]:
    # If the process was killed between rename and fsync, a segment is visible but its name is not durable.
    # Without this sync, we would acknowledge batches in it and lose the whole file at the next power failure.
    disk.sync_directory(directory)
    for name in disk.list_directory(directory):
        if name.endswith(TEMPORARY_SUFFIX):
            disk.remove(f"{directory}/{name}")
    return segment_numbers(disk, directory)


def _read_segment(disk: Disk, directory: str, number: int) -> StoredSegment:
    try:
        return StoredSegment(disk=disk, directory=directory, number=number)
    except NewerFormat as error:
        raise newer_format(f"{directory}/{segment_name(number)}", error) from error
    except ValueError as error:
        raise journal_damaged(f"{directory}/{segment_name(number)}", str(error)) from error


class _WalReplay:
    """Replays consecutive valid batches.

    The run so far ends at byte `_end` of segment `_tail`, and its last batch starts at byte `_last`.
    """

    def __init__(self, obsolete: Sequence[int], synced: SyncedBatch | None) -> None:
        self._synced = synced
        self._log = MemoryLog()
        self._tail: StoredSegment | None = None
        self._end = HEADER_BYTES
        self._last = HEADER_BYTES
        self._expected: int | None = None
        self._closed = [(number, HEADER_BYTES) for number in obsolete]
        self._unused: list[StoredSegment] = []

    def __repr__(self) -> str:
        return f"<_WalReplay {self._tail!r} end={self._end} expected={self._expected} log={self._log!r}>"

    def replay_segment(self, stored: StoredSegment) -> None:
        """Extend the run with the next segment. Raises JournalDamaged."""
        tail = self._tail
        if tail is None:
            self._expected = 1 if stored.number == 1 else None
            self._replay_batches(stored)
            # Older segments are deleted only after their successor has a synced batch. Accepting an empty
            # successor would reset the term and the vote (invariant 4).
            if stored.number > 1 and self._end == HEADER_BYTES:
                raise journal_damaged(
                    stored.path, "no valid batch, although older segments were deleted", offset=self._end
                )
            return
        first = stored.batch_at(HEADER_BYTES)
        is_next = first is not None and first.number == self._expected and not self._unused
        self._unused.append(stored)
        # Either this is the preallocated spare, blank or with a torn first batch, or a batch is missing.
        if not is_next:
            self._check_tail_is_torn(stored, HEADER_BYTES)
            return
        # The run continues in the next segment, so no write to the tail was interrupted (invariant 3).
        if tail.written_end() > self._end:
            raise journal_damaged(
                tail.path, "stray bytes after the last batch of a full segment", offset=self._end
            )
        tail.close()
        self._closed.append((tail.number, self._end))
        self._replay_batches(self._unused.pop())

    def _replay_batches(self, stored: StoredSegment) -> None:
        self._tail, self._end, self._last = stored, HEADER_BYTES, HEADER_BYTES
        while (batch := stored.batch_at(self._end)) is not None:
            if self._expected not in (None, batch.number):
                break
            if self._end == HEADER_BYTES and batch.body[0] != HARD_STATE:
                raise journal_damaged(
                    stored.path,
                    "the segment does not start with the hard state (term and vote)",
                    offset=self._end,
                )
            try:
                self._log.replay(batch.body, stored.number)
            except ValueError as error:
                raise journal_damaged(stored.path, str(error), offset=self._end) from error
            if self._synced is not None and batch.number == self._synced.number:
                self._check_is_synced_batch(stored, self._synced)
            self._last, self._end, self._expected = self._end, batch.end, batch.number + 1
        self._check_tail_is_torn(stored, self._end)

    def _check_tail_is_torn(self, stored: StoredSegment, offset: int) -> None:
        """Raise JournalDamaged unless `offset`, where the next batch belongs, is blank or a torn write."""
        assert self._tail is not None
        # Batch 7 is synced and acknowledged, batch 8 is written, then a bit flips in 7. Truncating at 7 as if
        # it were torn would drop entries that may be committed (invariant 1).
        for at, head in stored.heads_after(offset):
            if (at, head.number) != (offset, self._expected) or stored.batch_at(at) is not None:
                raise journal_damaged(
                    self._tail.path,
                    f"batch {self._expected} is corrupt, not torn: it had been synced, because batch "
                    f"{head.number} follows it ({stored.path} at byte {at})",
                    offset=self._end,
                )
        # No batch follows, but this batch has all its stamps. Its write completed, so it may have been
        # acknowledged.
        if stored.written_end() > offset and not stored.is_torn(offset):
            raise journal_damaged(
                stored.path,
                f"batch {self._expected} is corrupt, not torn: it was written completely",
                offset=offset,
            )

    def _check_is_synced_batch(self, stored: StoredSegment, synced: SyncedBatch) -> None:
        """Raise LogEndUnproven if the batch that was just replayed is not the batch that the mark names."""
        # Log repair before release 0.5.0 used batch numbers again. A file that reverts to its contents from
        # before such a repair has the right number, but older entries (invariant 6).
        head = stored.head_at(self._end)
        recorded = None if head is None else head.durable_mark
        if recorded is not None and synced.durable_mark not in (recorded, self._log.durable_mark):
            what = f"batch {synced.number} is not the batch that was synced"
            raise journal_damaged(stored.path, what, offset=self._end, kind=LogEndUnproven)

    def check_tail_not_lost(self) -> None:
        """Raise LogEndUnproven if the WAL ends before the batch that the synced mark names."""
        assert self._tail is not None
        # A synced batch whose sectors the disk has zeroed looks as if it was never written. Only the mark
        # shows that it may have been acknowledged (invariant 6).
        if self._synced is not None and self._synced.number >= (self._expected or 1):
            what = f"batch {self._synced.number} was synced but is missing"
            raise journal_damaged(self._tail.path, what, offset=self._end, kind=LogEndUnproven)

    def _recorded_mark(self, tail: StoredSegment) -> DurableMark:
        """Return the durable mark of the last batch. Format 1 has none, so the synced mark stands in."""
        head = tail.head_at(self._last) if self._end > HEADER_BYTES else None
        if head is not None and head.durable_mark is not None:
            return head.durable_mark
        synced = self._synced
        if synced is not None and (synced.number + 1 == self._expected or not self._log.entries):
            return synced.durable_mark
        return self._log.durable_mark

    def finish(self) -> RecoveredJournal:
        """Truncate the torn tail, and reopen the last segment for appending."""
        tail = self._tail
        assert tail is not None
        spare = self._reopen_next(tail.number + 1)
        torn_bytes = tail.written_end() - self._end
        if torn_bytes > 0:
            logger.warning("journal_tail_cut path=%s offset=%d bytes=%d", tail.path, self._end, torn_bytes)
        return RecoveredJournal(
            log=self._log,
            durable_mark=self._recorded_mark(tail),
            active=tail.reopen(offset=self._end, rewrite_from=self._last),
            spare=spare,
            closed=tuple(self._closed),
            next_batch=self._expected or 1,
        )

    def close(self) -> None:
        """Close all files after a failed recovery."""
        for stored in filter(None, (self._tail, *self._unused)):
            stored.close()

    def _reopen_next(self, next_number: int) -> Segment | None:
        """Return the spare segment with any torn first batch zeroed, or None if there is no spare."""
        spare = None
        for stored in self._unused:
            if stored.number == next_number:
                spare = stored.reopen(offset=HEADER_BYTES, rewrite_from=HEADER_BYTES)
            else:
                stored.close()
        return spare
