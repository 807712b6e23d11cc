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
from raftcoord.storage.bad_sectors import WhatIsLeft
from raftcoord.storage.errors import DurableMark, IntactPrefix
from raftcoord.storage.journal.batch_format import Head
from raftcoord.storage.journal.segment import HEADER_BYTES, StoredSegment, segment_name, segment_number
from raftcoord.storage.journal.synced_mark import SyncedMark
from raftcoord.storage.vote_floor import VoteFloor

_COPY_BYTES: Final = 1024 * 1024


def set_aside(disk: Disk, folder: str, left: IntactPrefix, reached: DurableMark | None) -> None:
    """Keep of a folder only what is `left`, and promise what its replica had reached. Raises OSError.

    Args:
        reached: None to go on where this was cut short: the promise covers all that there was.
    """
    journal, snapshots, aside = f"{folder}/journal", f"{folder}/snapshots", f"{folder}/damaged"
    if reached is not None:
        disk.make_directory(aside)
        disk.sync_directory(folder)
        for name in disk.list_directory(aside):
            disk.remove(f"{aside}/{name}")
        VoteFloor(disk, folder).make(reached)
    SyncedMark(disk, folder).remove()
    if not left.has_snapshots:
        _move(disk, snapshots, aside, disk.list_directory(snapshots))
    _cut(disk, journal, aside, left.number, left.offset)


def _numbers(disk: Disk, journal: str, first: int) -> list[int]:
    numbers = (segment_number(name) for name in disk.list_directory(journal))
    return sorted(number for number in numbers if number is not None and number >= first)


def find_reached(disk: Disk, folder: str, left: IntactPrefix) -> DurableMark | None:
    """Return what the last batch says that was ever synced; None if that cannot be known. Raises OSError."""
    journal, reached = f"{folder}/journal", left.reached
    for number in _numbers(disk, journal, left.number):
        try:
            stored = StoredSegment(disk=disk, directory=journal, number=number)
        except ValueError:
            if not _is_blank(disk, f"{journal}/{segment_name(number)}"):
                reached = None  # unless a later file says more
            continue
        try:
            at = left.offset if number == left.number else HEADER_BYTES
            while (found := _last_head(stored, at)) is not None:
                place, head = found
                at, reached = stored.end_of(head, place), head.reached
            if stored.written_end() > at and not stored.is_torn(at):
                reached = None  # another batch was synced, and its head cannot be read
        finally:
            stored.close()
    return reached


def _is_blank(disk: Disk, path: str) -> bool:
    """Whether a file whose header does not verify never had a batch."""
    with contextlib.closing(WhatIsLeft(disk.open(path))) as file:
        size_bytes = file.size()
        pieces = range(HEADER_BYTES, size_bytes, _COPY_BYTES)
        return size_bytes > HEADER_BYTES and not any(any(file.pread(_COPY_BYTES, at)) for at in pieces)


def _last_head(stored: StoredSegment, at: int) -> tuple[int, Head] | None:
    """Return place and head of the last batch from `at` on; of the one at `at` also if a bit has flipped."""
    found = max(stored.heads_after(at), default=None)
    if found is None and stored.written_end() > at and not stored.is_torn(at):
        head = stored.mended_head_at(at)
        found = None if head is None else (at, head)
    return found


def _cut(disk: Disk, journal: str, aside: str, first: int, offset: int) -> None:
    """Let the journal end in file `first` at `offset`; move what it had behind that."""
    begins_whole = offset > HEADER_BYTES
    numbers = _numbers(disk, journal, first + begins_whole)
    _move(disk, journal, aside, [segment_name(number) for number in reversed(numbers)])
    if begins_whole:
        _blank(disk, f"{journal}/{segment_name(first)}", f"{aside}/{segment_name(first)}", offset)


def _move(disk: Disk, source: str, target: str, names: list[str]) -> None:
    """Move files from folder to folder, each durably before the next, so that no gap can appear."""
    for name in names:
        disk.rename(f"{source}/{name}", f"{target}/{name}")
        disk.sync_directory(target)
        disk.sync_directory(source)


def _blank(disk: Disk, path: str, copy: str, offset: int) -> None:
    """Copy a file, then fill it with zeros from `offset` on."""
    with (
        contextlib.closing(disk.open(path)) as file,
        contextlib.closing(disk.open(copy, create=True)) as other,
    ):
        size_bytes, left = file.size(), WhatIsLeft(file)
        for at in range(0, size_bytes, _COPY_BYTES):
            other.pwrite(left.pread(_COPY_BYTES, at), at)
        other.sync()
        disk.sync_directory(copy.rpartition("/")[0])
        for at in range(offset, size_bytes, _COPY_BYTES):
            file.pwrite(bytes(min(_COPY_BYTES, size_bytes - at)), at)
        file.sync()
