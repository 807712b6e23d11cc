"""Makes a damaged folder usable: sets aside what is damaged, so that the leader sends it again.

What its replica acknowledged may be the only other copy of a committed entry, and its vote may have been
given. So it keeps what it promised, and not what it can read: until its log reaches as far again, it does not
campaign, and it votes only for candidates whose log does.

    promise     what it had reached; removed once its log has caught up
    damaged/    the files as they were found, of the last time

Invariants:
  1. The promise is durable before journal or snapshots change. So damage stays damage after another restart.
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
    """Keep of a folder only what is `left`, and promise what its replica had reached. Raises OSError.

    Args:
        reached: None to go on where this was cut short: the promise covers all that there was.
    """
    journal, snapshots, archive = f"{data_dir}/journal", f"{data_dir}/snapshots", f"{data_dir}/damaged"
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
    """Return what the last batch says that was ever synced; None if that cannot be known. Raises OSError."""
    journal, durable_mark = f"{data_dir}/journal", intact_prefix.durable_mark
    for number in _segment_numbers(disk, journal, intact_prefix.number):
        try:
            stored = StoredSegment(disk=disk, directory=journal, number=number)
        except ValueError:
            if not _is_blank(disk, f"{journal}/{segment_name(number)}"):
                durable_mark = None  # unless a later file says more
            continue
        try:
            at = intact_prefix.offset if number == intact_prefix.number else HEADER_BYTES
            while (found := _last_head(stored, at)) is not None:
                place, head = found
                at, durable_mark = stored.end_of(head, place), head.durable_mark
            if stored.written_end() > at and not stored.is_torn(at):
                durable_mark = None  # another batch was synced, and its head cannot be read
        finally:
            stored.close()
    return durable_mark


def _is_blank(disk: Disk, path: str) -> bool:
    """Whether a file whose header does not verify never had a batch."""
    with contextlib.closing(BadSectorReader(disk.open(path))) as file:
        size_bytes = file.size()
        pieces = range(HEADER_BYTES, size_bytes, _COPY_BYTES)
        return size_bytes > HEADER_BYTES and not any(any(file.pread(_COPY_BYTES, at)) for at in pieces)


def _last_head(stored: StoredSegment, at: int) -> tuple[int, BatchHead] | None:
    """Return place and head of the last batch from `at` on; of the one at `at` also if a bit has flipped."""
    found = max(stored.heads_after(at), default=None)
    if found is None and stored.written_end() > at and not stored.is_torn(at):
        head = stored.repaired_head_at(at)
        found = None if head is None else (at, head)
    return found


def _truncate_journal(disk: Disk, journal: str, archive: str, first: int, offset: int) -> None:
    """Let the journal end in file `first` at `offset`; move what it had behind that."""
    begins_whole = offset > HEADER_BYTES
    numbers = _segment_numbers(disk, journal, first + begins_whole)
    _move(disk, journal, archive, [segment_name(number) for number in reversed(numbers)])
    if begins_whole:
        _copy_and_zero_tail(
            disk, f"{journal}/{segment_name(first)}", f"{archive}/{segment_name(first)}", offset
        )


def _move(disk: Disk, source: str, target: str, names: list[str]) -> None:
    """Move files from folder to folder, each durably before the next, so that no gap can appear."""
    for name in names:
        disk.rename(f"{source}/{name}", f"{target}/{name}")
        disk.sync_directory(target)
        disk.sync_directory(source)


def _copy_and_zero_tail(disk: Disk, path: str, copy: str, offset: int) -> None:
    """Copy a file, then fill it with zeros from `offset` on."""
    with (
        contextlib.closing(disk.open(path)) as file,
        contextlib.closing(disk.open(copy, create=True)) as other,
    ):
        size_bytes, reader = file.size(), BadSectorReader(file)
        for at in range(0, size_bytes, _COPY_BYTES):
            other.pwrite(reader.pread(_COPY_BYTES, at), at)
        other.sync()
        disk.sync_directory(copy.rpartition("/")[0])
        for at in range(offset, size_bytes, _COPY_BYTES):
            file.pwrite(bytes(min(_COPY_BYTES, size_bytes - at)), at)
        file.sync()
