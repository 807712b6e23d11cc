"""Disk corruption that a replica must detect: a flipped bit, a bad sector, or a lost journal tail.

Undetectable cases are not injected. In the first journal format, a corrupt last batch looks like a torn
write. A lost tail is detectable only if a synced mark covers it.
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
    """A reversible corruption of one file."""

    @property
    def path(self) -> str: ...

    @property
    def original(self) -> bytes:
        """The affected bytes before the corruption."""

    def inject(self, disk: FaultyDisk) -> None:
        """Corrupt the file."""

    def repair(self, disk: FaultyDisk) -> None:
        """Undo the corruption."""

    def is_present(self, disk: FaultyDisk) -> bool:
        """Whether the file is still corrupt, so that a replica must not use it as is."""


@dataclass(frozen=True, slots=True)
class BitFlip:
    """A single flipped bit, which turns the byte at `offset` from `good` into `bad`.

    Attributes:
        start, original: the offset and contents of the enclosing batch or snapshot. They distinguish the
            corruption from later writes that happen to put the same byte at that offset.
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
        """Flip the bit back."""
        self._put(disk, self.good)

    def is_present(self, disk: FaultyDisk) -> bool:
        """Whether the original batch or snapshot is still there, with the flipped bit."""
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
    """A sector whose reads fail with an I/O error until it is overwritten."""

    path: str
    page: int
    original: bytes = field(repr=False)

    def inject(self, disk: FaultyDisk) -> None:
        """Make the sector unreadable."""
        disk.files[self.path].lost.add(self.page)

    def repair(self, disk: FaultyDisk) -> None:
        """Make the sector readable again."""
        disk.files[self.path].lost.discard(self.page)

    def is_present(self, disk: FaultyDisk) -> bool:
        """Whether the sector is still unreadable."""
        inode = disk.files.get(self.path)
        return inode is not None and self.page in inode.lost


@dataclass(frozen=True, slots=True)
class LostTail:
    """The last batches of a journal, which the disk drops on power loss although they were synced."""

    path: str
    start: int
    original: bytes = field(repr=False)

    def inject(self, disk: FaultyDisk) -> None:
        """Overwrite the batches with zeros, as if they had never been written."""
        self._put(disk, bytes(len(self.original)))

    def repair(self, disk: FaultyDisk) -> None:
        """Restore the batches."""
        self._put(disk, self.original)

    def is_present(self, disk: FaultyDisk) -> bool:
        """Whether the batches are missing and the replica has not recorded a vote floor."""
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
    """Choose up to three final batches to lose. Returns None if the loss would be undetectable."""
    as_disk: Disk = disk
    mark, (batches, _) = SyncedMark(as_disk, "/data").read(), _batches(disk)
    if mark is None or not batches or _number_at(disk, *batches[-1][:2]) != mark.number:
        return None
    path, _, end = batches[-1]
    starts = [start for each, start, _ in batches if each == path]
    start = rng.choice(starts[-3:])
    return LostTail(path, start, bytes(disk.files[path].current[start:end]))


def find_bit_flip(disk: FaultyDisk, target: str, rng: random.Random) -> BitFlip | None:
    """Choose a bit to flip, or return None if the target has no suitable data.

    Args:
        target: "journal", the journal's last "batch" or last segment "header", the newest "snapshot", a
            "small" metadata file, or the boot history ("starts").
    """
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
    """Choose a sector in the same way that `find_bit_flip` chooses a bit."""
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
    """Return the number of the batch at `offset`, or 0 if there is no batch."""
    as_disk: Disk = disk
    number = segment_number(path.rpartition("/")[2]) or 0
    with contextlib.closing(StoredSegment(disk=as_disk, directory=JOURNAL, number=number)) as stored:
        batch = stored.batch_at(offset)
        return 0 if batch is None else batch.number


def _journal_ranges(disk: FaultyDisk) -> list[tuple[str, int, int]]:
    batches, format_ = _batches(disk)
    return batches[:-1] if format_ == PLAIN else batches


def _batches(disk: FaultyDisk) -> tuple[list[tuple[str, int, int]], int]:
    """Return (path, start, end) for each journal batch, and the format of the last batch."""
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
