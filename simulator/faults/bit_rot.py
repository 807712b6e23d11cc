"""The places on a disk that damage can hit, and the smallest damage: a flipped bit or a bad sector."""

import contextlib
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol, TypeAlias

from raftcoord.runtime import Disk
from raftcoord.storage.journal.batch_format import PLAIN
from raftcoord.storage.journal.segment import HEADER_BYTES, StoredSegment, segment_number
from raftcoord.storage.journal.synced_mark import SyncedMark
from raftcoord.testing.raft_checks.probe import SYNCED_MARK_PATH
from raftcoord.testing.world.faulty_disk import FaultyDisk

JOURNAL = "/data/journal"
SNAPSHOTS = "/data/snapshots"
VOTE_FLOOR_PATH = "/data/promise"
IDENTITY_PATH = "/data/identity"
BOOT_HISTORY_PATH = "/data/starts"
METADATA_FILES = (IDENTITY_PATH, BOOT_HISTORY_PATH, VOTE_FLOOR_PATH, SYNCED_MARK_PATH)

Range: TypeAlias = tuple[str, int, int]  # path, start, end


class Corruption(Protocol):
    """A reversible corruption of one file."""

    @property
    def path(self) -> str: ...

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
        inode = disk.files.get(self.path)
        for data in (inode.current, inode.durable) if inode is not None else ():
            if self.offset < len(data):
                data[self.offset] = self.bad

    def repair(self, disk: FaultyDisk) -> None:
        """Flip the bit back."""
        if self.path in disk.files:
            disk.files[self.path].restore([(self.offset, self.good, self.bad)])

    def is_present(self, disk: FaultyDisk) -> bool:
        """Whether the original batch or snapshot is still there, with the flipped bit."""
        inode, corrupted = disk.files.get(self.path), bytearray(self.original)
        corrupted[self.offset - self.start] = self.bad
        return inode is not None and inode.current[self.start : self.start + len(corrupted)] == corrupted


@dataclass(frozen=True, slots=True)
class BadSector:
    """A sector whose reads fail with an I/O error until it is overwritten."""

    path: str
    page: int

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


class StoredBatch(NamedTuple):
    """A journal batch that verifies."""

    path: str
    start: int
    end: int
    number: int
    format: int


def stored_batches(disk: FaultyDisk) -> list[StoredBatch]:
    """Return the batches of the journal, in order."""
    as_disk: Disk = disk
    batches: list[StoredBatch] = []
    for path in sorted(path for path in disk.files if path.startswith(JOURNAL)):
        number = segment_number(path.rpartition("/")[2])
        if number is None:
            continue
        with (
            contextlib.suppress(ValueError),  # a corrupt segment that has been replaced, and awaits removal
            contextlib.closing(StoredSegment(disk=as_disk, directory=JOURNAL, number=number)) as stored,
        ):
            offset = HEADER_BYTES
            while (batch := stored.batch_at(offset)) is not None:
                batches.append(StoredBatch(path, offset, batch.end, batch.number, stored.format))
                offset = batch.end
    return batches


def marked_batch(disk: FaultyDisk) -> int:
    """Return the number of the batch that the synced mark names, or 0 if there is no mark."""
    as_disk: Disk = disk
    mark = SyncedMark(as_disk, "/data").read()
    return 0 if mark is None else mark.number


def _batch_ranges(disk: FaultyDisk) -> list[Range]:
    return [(batch.path, batch.start, batch.end) for batch in stored_batches(disk)]


def _end_ranges(disk: FaultyDisk) -> list[Range]:
    """Return the last batches, from shortly before the synced mark on."""
    first = marked_batch(disk) - 2
    return [(batch.path, batch.start, batch.end) for batch in stored_batches(disk) if batch.number >= first]


def _whole_files(disk: FaultyDisk, paths: Iterable[str]) -> list[Range]:
    sizes = {path: len(disk.files[path].current) for path in paths if path in disk.files}
    return [(path, 0, size) for path, size in sizes.items() if size]


def _paths(disk: FaultyDisk, directory: str, suffix: str) -> list[str]:
    return sorted(path for path in disk.files if path.startswith(directory) and path.endswith(suffix))


PLACES: Final[dict[str, Callable[[FaultyDisk], list[Range]]]] = {
    "journal": _batch_ranges,
    "start": lambda disk: _batch_ranges(disk)[:4],
    "end": _end_ranges,
    "batch": lambda disk: _batch_ranges(disk)[-1:],
    "header": lambda disk: [(path, 0, HEADER_BYTES) for path, _, _ in _batch_ranges(disk)[-1:]],
    "segment": lambda disk: [(path, 0, HEADER_BYTES) for path in _paths(disk, JOURNAL, ".log")],  # or spare
    "snapshot": lambda disk: _whole_files(disk, _paths(disk, SNAPSHOTS, ".snap")[-1:]),
    "small": lambda disk: _whole_files(disk, METADATA_FILES),
    "starts": lambda disk: _whole_files(disk, [BOOT_HISTORY_PATH]),
    "promise": lambda disk: _whole_files(disk, [VOTE_FLOOR_PATH]),
    "synced": lambda disk: _whole_files(disk, [SYNCED_MARK_PATH]),
}


def flip_bit(disk: FaultyDisk, within: Range, rng: random.Random) -> BitFlip:
    """Choose a bit to flip."""
    path, start, stop = within
    offset = rng.randrange(start, stop)
    current = disk.files[path].current
    good = current[offset]
    return BitFlip(path, offset, good, good ^ (1 << rng.randrange(8)), start, bytes(current[start:stop]))


def find_bit_flip(disk: FaultyDisk, place: str, rng: random.Random) -> BitFlip | None:
    """Choose a bit in one of `PLACES` whose flip is detected even without a synced mark, or return None."""
    ranges = PLACES[place](disk)
    if place in ("journal", "batch"):
        ranges = _journal_ranges(disk)[-1 if place == "batch" else 0 :]
    return flip_bit(disk, rng.choice(ranges), rng) if ranges else None


def _journal_ranges(disk: FaultyDisk) -> list[Range]:
    """Return the batches, except for a last batch in format 1, whose corruption looks like a torn write."""
    batches = stored_batches(disk)
    return _batch_ranges(disk)[: -1 if batches and batches[-1].format == PLAIN else None]
