"""Damage where a promise covers it: a flipped bit, an unreadable sector, or a journal whose end is lost.

In files of the first format, the last batch cannot be told from one that was never finished. A lost end can
be noticed only if a mark says that it was synced.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from raftcoord.runtime import Disk
from raftcoord.storage.journal.batch_format import PLAIN
from raftcoord.storage.journal.segment import HEADER_BYTES, StoredSegment, segment_number
from raftcoord.storage.journal.synced_mark import SyncedMark
from raftcoord.testing.raft_checks.probe import SYNCED_MARK_PATH
from raftcoord.testing.world.faulty_disk import PAGE_BYTES, FaultyDisk

JOURNAL = "/data/journal"
SNAPSHOTS = "/data/snapshots"
VOTE_FLOOR_PATH = "/data/promise"
REJOIN_MARKER_PATH, ABANDONED_DIR = "/data/giving_up", "/data/given_up"
BOOT_HISTORY_PATH = "/data/starts"
METADATA_FILES = ("/data/identity", BOOT_HISTORY_PATH, VOTE_FLOOR_PATH, SYNCED_MARK_PATH)


class Corruption(Protocol):
    """What is wrong on a disk."""

    @property
    def path(self) -> str: ...

    @property
    def original(self) -> bytes:
        """What was there before."""

    def inject(self, disk: FaultyDisk) -> None:
        """Let it happen."""

    def repair(self, disk: FaultyDisk) -> None:
        """Undo it."""

    def is_present(self, disk: FaultyDisk) -> bool:
        """Whether a replica that uses the file as it is would be wrong."""


@dataclass(frozen=True, slots=True)
class BitFlip:
    """A byte of a file that one of its bits turns into another one.

    Attributes:
        start, whole: the place and the contents of the batch or snapshot that it belongs to. What is written
            there later may have the same byte, and is another one.
    """

    path: str
    offset: int
    good: int
    bad: int
    start: int
    original: bytes = field(repr=False)

    def inject(self, disk: FaultyDisk) -> None:
        """Flip the bit."""
        self._put(disk, self.bad)

    def repair(self, disk: FaultyDisk) -> None:
        """Flip it back."""
        self._put(disk, self.good)

    def is_present(self, disk: FaultyDisk) -> bool:
        """Whether what it was in is still there, with the flipped bit."""
        inode, corrupted = disk.files.get(self.path), bytearray(self.original)
        corrupted[self.offset - self.start] = self.bad
        return inode is not None and inode.current[self.start : self.start + len(corrupted)] == corrupted

    def _put(self, disk: FaultyDisk, value: int) -> None:
        inode = disk.files.get(self.path)
        for data in (inode.current, inode.durable) if inode is not None else ():
            if self.offset < len(data):
                data[self.offset] = value


@dataclass(frozen=True, slots=True)
class BadSector:
    """A sector that the disk cannot read, and says so, until somebody writes to it."""

    path: str
    page: int
    original: bytes = field(repr=False)

    def inject(self, disk: FaultyDisk) -> None:
        """Lose it."""
        disk.files[self.path].lost.add(self.page)

    def repair(self, disk: FaultyDisk) -> None:
        """Read it after all."""
        disk.files[self.path].lost.discard(self.page)

    def is_present(self, disk: FaultyDisk) -> bool:
        """Whether it cannot be read yet."""
        inode = disk.files.get(self.path)
        return inode is not None and self.page in inode.lost


@dataclass(frozen=True, slots=True)
class LostTail:
    """The last batches of a journal, which a disk forgets with the power although it had synced them."""

    path: str
    start: int
    original: bytes = field(repr=False)

    def inject(self, disk: FaultyDisk) -> None:
        """Bring back what was there before them: zeros."""
        self._put(disk, bytes(len(self.original)))

    def repair(self, disk: FaultyDisk) -> None:
        """Remember them."""
        self._put(disk, self.original)

    def is_present(self, disk: FaultyDisk) -> bool:
        """Whether they are missing, and the replica has not noted what it had promised."""
        inode, end = disk.files.get(self.path), self.start + len(self.original)
        return (
            inode is not None
            and VOTE_FLOOR_PATH not in disk.files
            and not any(inode.current[self.start : end])
        )

    def _put(self, disk: FaultyDisk, contents: bytes) -> None:
        inode = disk.files[self.path]
        for data in (inode.current, inode.durable):
            data[self.start : self.start + len(contents)] = contents


def find_lost_tail(disk: FaultyDisk, rng: random.Random) -> LostTail | None:
    """Choose how many batches are lost at the end; None if nobody could notice that."""
    as_disk: Disk = disk
    mark, (batches, _) = SyncedMark(as_disk, "/data").read(), _batches(disk)
    if mark is None or not batches or _number_at(disk, *batches[-1][:2]) != mark.number:
        return None
    path, _, end = batches[-1]
    starts = [start for each, start, _ in batches if each == path]
    start = rng.choice(starts[-3:])
    return LostTail(path, start, bytes(disk.files[path].current[start:end]))


def find_bit_flip(disk: FaultyDisk, target: str, rng: random.Random) -> BitFlip | None:
    """Choose a bit of a "journal", its last "batch" or "header", a "snapshot", a "small" file, "starts"."""
    find_ranges: dict[str, Callable[[FaultyDisk], list[tuple[str, int, int]]]] = {
        "journal": _journal_ranges,
        "batch": lambda disk: _journal_ranges(disk)[-1:],
        "header": lambda disk: [(path, 0, HEADER_BYTES) for path, _, _ in _journal_ranges(disk)[-1:]],
        "snapshot": _snapshot_ranges,
        "small": _metadata_ranges,
        "starts": lambda disk: [place for place in _metadata_ranges(disk) if place[0] == BOOT_HISTORY_PATH],
    }
    ranges = find_ranges[target](disk)
    if not ranges:
        return None
    path, start, stop = rng.choice(ranges)
    offset = rng.randrange(start, stop)
    current = disk.files[path].current
    good = current[offset]
    return BitFlip(path, offset, good, good ^ (1 << rng.randrange(8)), start, bytes(current[start:stop]))


def find_bad_sector(disk: FaultyDisk, target: str, rng: random.Random) -> BadSector | None:
    """Choose a sector as `find_rot` chooses a bit."""
    bit_flip = find_bit_flip(disk, target, rng)
    return (
        None
        if bit_flip is None
        else BadSector(bit_flip.path, bit_flip.offset // PAGE_BYTES, bit_flip.original)
    )


def _snapshot_ranges(disk: FaultyDisk) -> list[tuple[str, int, int]]:
    names = sorted(path for path in disk.files if path.startswith(SNAPSHOTS) and path.endswith(".snap"))
    return [(names[-1], 0, len(disk.files[names[-1]].current))] if names else []


def _metadata_ranges(disk: FaultyDisk) -> list[tuple[str, int, int]]:
    sizes = {path: len(disk.files[path].current) for path in METADATA_FILES if path in disk.files}
    return [(path, 0, size) for path, size in sizes.items() if size]


def _number_at(disk: FaultyDisk, path: str, offset: int) -> int:
    """Return the number of the batch at an offset."""
    as_disk: Disk = disk
    number = segment_number(path.rpartition("/")[2]) or 0
    with contextlib.closing(StoredSegment(disk=as_disk, directory=JOURNAL, number=number)) as stored:
        batch = stored.batch_at(offset)
        return 0 if batch is None else batch.number


def _journal_ranges(disk: FaultyDisk) -> list[tuple[str, int, int]]:
    batches, format_ = _batches(disk)
    return batches[:-1] if format_ == PLAIN else batches


def _batches(disk: FaultyDisk) -> tuple[list[tuple[str, int, int]], int]:
    """Return path, start and end of each batch, and the format of the last one."""
    as_disk: Disk = disk
    batches: list[tuple[str, int, int]] = []
    format_ = PLAIN
    for path in sorted(path for path in disk.files if path.startswith(JOURNAL)):
        number = segment_number(path.rpartition("/")[2])
        if number is None:
            continue
        with contextlib.closing(StoredSegment(disk=as_disk, directory=JOURNAL, number=number)) as stored:
            offset = HEADER_BYTES
            while (batch := stored.batch_at(offset)) is not None:
                batches.append((path, offset, batch.end))
                offset, format_ = batch.end, stored.format
    return batches, format_
