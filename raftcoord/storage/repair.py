"""Log repair: truncates a corrupt WAL to its intact prefix, so that the leader replicates the rest again.

Truncation alone would be unsafe. The lost entries may have counted towards a commit quorum, and the lost hard
state may have held a vote. So the replica stays bound by what it had synced, not by what it can still read:
repair first stores the durable mark as a vote floor (`vote_floor.py`). Until its log reaches the floor again,
the replica does not campaign, and votes only for candidates whose log reaches it.

    promise     the vote floor; removed once the log has caught up
    damaged/    the corrupt files as the latest repair found them

Invariants:
  1. The vote floor is durable before the journal or the snapshots change. So a restart cannot mistake a
     repaired log for one that was never corrupt.
"""

from __future__ import annotations

import contextlib
from typing import Final

from raftcoord.runtime import Disk
from raftcoord.storage.bad_sectors import BadSectorReader
from raftcoord.storage.errors import DurableMark, IntactPrefix
from raftcoord.storage.journal.batch_format import BatchHead
from raftcoord.storage.journal.segment import HEADER_BYTES, StoredSegment, segment_name, segment_number
from raftcoord.storage.journal.synced_mark import SyncedMark
from raftcoord.storage.vote_floor import VoteFloor

_COPY_BYTES: Final = 1024 * 1024


def repair_log(
    disk: Disk, data_dir: str, intact_prefix: IntactPrefix, durable_mark: DurableMark | None
) -> None:
    """Store the vote floor, then move everything after `intact_prefix` to `damaged/`. Raises OSError.

    Args:
        durable_mark: the vote floor, or None to resume an interrupted repair, whose floor is already stored.
    """
    journal, snapshots, archive = f"{data_dir}/journal", f"{data_dir}/snapshots", f"{data_dir}/damaged"
    # Store the floor first (invariant 1). After a crash between truncating and storing it, the replica would
    # find a short but valid log, and vote as if it had never acknowledged the rest.
    if durable_mark is not None:
        disk.make_directory(archive)
        disk.sync_directory(data_dir)
        for name in disk.list_directory(archive):
            disk.remove(f"{archive}/{name}")
        VoteFloor(disk, data_dir).raise_to(durable_mark)
    SyncedMark(disk, data_dir).remove()
    if not intact_prefix.has_intact_snapshots:
        _move(disk, snapshots, archive, disk.list_directory(snapshots))
    _truncate_journal(disk, journal, archive, intact_prefix.number, intact_prefix.offset)


def _segment_numbers(disk: Disk, journal: str, first: int) -> list[int]:
    numbers = (segment_number(name) for name in disk.list_directory(journal))
    return sorted(number for number in numbers if number is not None and number >= first)


def find_durable_mark(disk: Disk, data_dir: str, intact_prefix: IntactPrefix) -> DurableMark | None:
    """Return the durable mark of the last batch that was ever synced, or None if it cannot be determined.

    Each batch header has its own checksum, so headers at and after the corruption are usually still readable.
    A mark that is too low would let the replica vote against an entry that it acknowledged, so any doubt
    gives None.

    Raises:
        OSError: the disk failed.
    """
    journal, durable_mark = f"{data_dir}/journal", intact_prefix.durable_mark
    for number in _segment_numbers(disk, journal, intact_prefix.number):
        try:
            stored = StoredSegment(disk=disk, directory=journal, number=number)
        except ValueError:
            if not _is_blank(disk, f"{journal}/{segment_name(number)}"):
                durable_mark = None  # it may hide later batches; a later segment can still tell
            continue
        try:
            at = intact_prefix.offset if number == intact_prefix.number else HEADER_BYTES
            while (found := _last_head(stored, at)) is not None:
                place, head = found
                at, durable_mark = stored.end_of(head, place), head.durable_mark
            if stored.written_end() > at and not stored.is_torn(at):
                durable_mark = None  # a later batch may have been synced, but its header is unreadable
        finally:
            stored.close()
    return durable_mark


def _is_blank(disk: Disk, path: str) -> bool:
    """Whether a segment with a corrupt header holds only zeros, and so never had a batch."""
    with contextlib.closing(BadSectorReader(disk.open(path), path)) as file:
        size_bytes = file.size()
        pieces = range(HEADER_BYTES, size_bytes, _COPY_BYTES)
        return size_bytes > HEADER_BYTES and not any(any(file.pread(_COPY_BYTES, at)) for at in pieces)


def _last_head(stored: StoredSegment, at: int) -> tuple[int, BatchHead] | None:
    """Return the offset and header of the last batch at or after `at`, or None.

    If no header verifies, try to correct a single flipped bit in the header at `at`.
    """
    found = max(stored.heads_after(at), default=None)
    if found is None and stored.written_end() > at and not stored.is_torn(at):
        head = stored.repaired_head_at(at)
        found = None if head is None else (at, head)
    return found


def _truncate_journal(disk: Disk, journal: str, archive: str, first: int, offset: int) -> None:
    """Make the journal end at `offset` in segment `first`, and move the rest to `archive`.

    Segments are moved newest first, so that a crash leaves no gap in their numbers.
    """
    keeps_first_segment = offset > HEADER_BYTES
    numbers = _segment_numbers(disk, journal, first + keeps_first_segment)
    _move(disk, journal, archive, [segment_name(number) for number in reversed(numbers)])
    if keeps_first_segment:
        _copy_and_zero_tail(
            disk, f"{journal}/{segment_name(first)}", f"{archive}/{segment_name(first)}", offset
        )


def _move(disk: Disk, source: str, target: str, names: list[str]) -> None:
    """Move files in order, each durably before the next, so that a power failure cannot reorder them."""
    for name in names:
        disk.rename(f"{source}/{name}", f"{target}/{name}")
        disk.sync_directory(target)
        disk.sync_directory(source)


def _copy_and_zero_tail(disk: Disk, path: str, copy: str, offset: int) -> None:
    """Durably copy a file, then overwrite the original with zeros from `offset` on."""
    with (
        contextlib.closing(disk.open(path)) as file,
        contextlib.closing(disk.open(copy, create=True)) as other,
    ):
        size_bytes, reader = file.size(), BadSectorReader(file, path)
        for at in range(0, size_bytes, _COPY_BYTES):
            other.pwrite(reader.pread(_COPY_BYTES, at), at)
        other.sync()
        disk.sync_directory(copy.rpartition("/")[0])
        for at in range(offset, size_bytes, _COPY_BYTES):
            file.pwrite(bytes(min(_COPY_BYTES, size_bytes - at)), at)
        file.sync()
