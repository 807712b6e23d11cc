"""Disk corruption: flips, zeroes, reverts and removes sectors and files of a stopped replica.

Two kinds of loss are left out, because the manual excludes them ("Durability limits"):
  1. A loss of only the batches from the last second before a crash. So each lost or reverted part of the log
     starts before `Target.aged_end`.
  2. The log and the file `synced` reverting together, which is a rollback; see `nemesis/folders.py`.
"""

import contextlib
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final, NamedTuple, TypeAlias

from raftcoord.runtime import RealDisk
from raftcoord.storage.journal.batch_format import PLAIN, SECTOR_BYTES
from raftcoord.storage.journal.segment import HEADER_BYTES, StoredSegment, segment_number, written_end

BLOCK_BYTES: Final = 4096

Segments: TypeAlias = Mapping[str, bytes]  # the contents of the WAL segments by file name, oldest first


class Position(NamedTuple):
    """A byte offset in a WAL segment. Positions compare in log order."""

    segment: str
    offset: int

    def __str__(self) -> str:
        return f"{self.segment} at byte {self.offset}"


@dataclass(frozen=True, slots=True)
class Target:
    """A data directory to corrupt.

    Attributes:
        earlier: the segments at an earlier time, to which blocks and files can revert.
        aged_end: where the log ended after `earlier` was read, and over a second before the replica stopped.
    """

    data: Path
    earlier: Segments
    aged_end: Position
    rng: Random

    def segment(self, name: str) -> Path:
        return self.data / "journal" / name

    def aged_sectors(self) -> list[Position]:
        """Return the written sectors before `aged_end`. If compaction deleted them, return the first one."""
        sectors = [
            Position(name, offset)
            for name, data in read_segments(self.data).items()
            for offset in range(HEADER_BYTES, written_end(data), SECTOR_BYTES)
        ]
        return [sector for sector in sectors if sector < self.aged_end] or sectors[:1]

    def recent_sectors(self) -> list[Position]:
        """Return the aged sectors that were written after `earlier` was read, and at least the last one."""
        sectors, (name, offset) = self.aged_sectors(), log_end(self.earlier)
        return [sector for sector in sectors if sector > (name, offset - SECTOR_BYTES)] or sectors[-1:]


# Corrupts the directory, and returns a description for the report.
Corruption: TypeAlias = Callable[[Target], str]


def read_segments(data: Path) -> Segments:
    """Read the WAL segments in a data directory. Its replica may be running."""
    segments = {}
    for path in sorted(data.glob("journal/*.log")):
        with contextlib.suppress(FileNotFoundError):  # compaction has deleted it
            segments[path.name] = path.read_bytes()
    return segments


def log_end(segments: Segments) -> Position:
    """Return the position just past the last written byte of the log."""
    ends = (Position(name, written_end(data)) for name, data in segments.items())
    return max((end for end in ends if end.offset > HEADER_BYTES), default=Position("", 0))


def _overwrite(path: Path, offset: int, data: bytes) -> None:
    """Write in place, which needs no free space, and never beyond the end of the file."""
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data[: path.stat().st_size - offset])


def _zero_from(path: Path, offset: int) -> None:
    _overwrite(path, offset, bytes(path.stat().st_size))


# The end of the log


def _cut(target: Target, start: Position) -> str:
    for name in read_segments(target.data):
        if name >= start.segment:
            _zero_from(target.segment(name), start.offset if name == start.segment else HEADER_BYTES)
    return f"the log's tail was lost from {start}"


def lose_tail(target: Target) -> str:
    """Lose the log from a recent sector on, which usually starts inside a batch."""
    return _cut(target, target.rng.choice(target.recent_sectors()))


def lose_long_tail(target: Target) -> str:
    """Lose the log from any sector on."""
    return _cut(target, target.rng.choice(target.aged_sectors()))


def lose_tail_and_synced(target: Target) -> str:
    """Lose the log's tail together with the file that would reveal the loss."""
    (target.data / "synced").unlink(missing_ok=True)
    return f"{lose_tail(target)}, and `synced` was removed"


def _newest_segments(target: Target) -> list[str]:
    """Return the segments from the one with the first recent sector on, including a preallocated one."""
    first = target.recent_sectors()[0].segment
    return [name for name in read_segments(target.data) if name >= first]


def zero_newest_segments(target: Target) -> str:
    """Zero the newest segments, including their headers."""
    names = _newest_segments(target)
    for name in names:
        _zero_from(target.segment(name), 0)
    return f"the segments from {names[0]} on were zeroed"


def remove_newest_segments(target: Target) -> str:
    names = _newest_segments(target)
    for name in names:
        target.segment(name).unlink()
    return f"the segments from {names[0]} on were removed"


# Anywhere in the log


def _revert(target: Target, name: str, offset: int, length: int) -> None:
    """Restore a range of a segment. If the segment did not exist yet, its batches revert to zeros."""
    path = target.segment(name)
    earlier = target.earlier.get(name) or path.read_bytes()[:HEADER_BYTES].ljust(offset + length, b"\0")
    _overwrite(path, offset, earlier[offset : offset + length])


def revert_segment(target: Target) -> str:
    """Lose all recent writes to one segment."""
    name = target.recent_sectors()[-1].segment
    _revert(target, name, 0, target.segment(name).stat().st_size)
    return f"{name} reverted to earlier contents"


def revert_block(target: Target) -> str:
    """Lose all recent writes to one block."""
    name, offset = target.recent_sectors()[-1]
    block = Position(name, offset - offset % BLOCK_BYTES)
    _revert(target, *block, BLOCK_BYTES)
    return f"the block in {block} reverted to earlier contents"


def _overwrite_block(target: Target, data: bytes) -> Position:
    """Overwrite any written block, or a segment header."""
    sectors = target.aged_sectors()
    blocks = {Position(name, at) for name, offset in sectors for at in (0, offset - offset % BLOCK_BYTES)}
    block = target.rng.choice(sorted(blocks))
    _overwrite(target.segment(block.segment), block.offset, data)
    return block


def zero_block(target: Target) -> str:
    return f"the block in {_overwrite_block(target, bytes(BLOCK_BYTES))} was zeroed"


def garble_block(target: Target) -> str:
    return f"the block in {_overwrite_block(target, target.rng.randbytes(BLOCK_BYTES))} was overwritten"


def shorten_segment(target: Target) -> str:
    name, offset = end = target.rng.choice(target.aged_sectors())
    os.truncate(target.segment(name), offset)
    return f"the file was truncated in {end}"


def flip_last_write(target: Target) -> str:
    return _flip_bit(target, *_batches(target.data)[-1])


def flip_any_write(target: Target) -> str:
    return _flip_bit(target, *target.rng.choice(_batches(target.data)))


def _flip_bit(target: Target, path: Path, start: int, end: int) -> str:
    offset = target.rng.randrange(start, end)
    _overwrite(path, offset, bytes([path.read_bytes()[offset] ^ 1 << target.rng.randrange(8)]))
    return f"a bit flipped in {Position(path.name, offset)}"


def _batches(data: Path) -> list[tuple[Path, int, int]]:
    """Return the file, start and end of each batch that fully reached the disk."""
    batches: list[tuple[Path, int, int]] = []
    is_last_plain = False
    for path in sorted(data.glob("journal/*.log")):
        number = segment_number(path.name)
        assert number is not None
        try:
            stored = StoredSegment(disk=RealDisk(), directory=str(path.parent), number=number)
        except ValueError:
            continue  # a preallocated segment that was never synced
        start = HEADER_BYTES
        while (batch := stored.batch_at(start)) is not None:
            batches.append((path, start, batch.end))
            start, is_last_plain = batch.end, stored.format == PLAIN
        stored.close()
    # In format 1, used during bootstrap, a corrupt last batch looks torn, and so is a loss under exclusion 1.
    return batches[:-1] if is_last_plain else batches


# Other files. Each function takes a glob pattern, and corrupts the newest match.


def garble_file(pattern: str, target: Target) -> str:
    path = max(target.data.glob(pattern))
    offset = target.rng.randrange(written_end(path.read_bytes()) // 2)
    _overwrite(path, offset, b"\xa5" * 16)
    return f"`{path.name}` was overwritten at byte {offset}"


def zero_file(pattern: str, target: Target) -> str:
    path = max(target.data.glob(pattern))
    _zero_from(path, 0)
    return f"`{path.name}` was zeroed"


def shorten_file(pattern: str, target: Target) -> str:
    path = max(target.data.glob(pattern))
    os.truncate(path, target.rng.randrange(written_end(path.read_bytes())))
    return f"`{path.name}` was truncated"


def remove_file(pattern: str, target: Target) -> str:
    path = max(target.data.glob(pattern))
    path.unlink()
    return f"`{path.name}` was removed"


FILE_CORRUPTIONS: Final = (garble_file, zero_file, shorten_file, remove_file)
LOG_CORRUPTIONS: Final[dict[str, tuple[Corruption, ...]]] = {
    "lost tail": (lose_tail, lose_long_tail, lose_tail_and_synced),
    "zeroed segment": (zero_newest_segments,),
    "lost segment": (remove_newest_segments, shorten_segment),
    "lost writes": (revert_segment, revert_block),
    "bad block": (zero_block, garble_block, flip_any_write, flip_last_write),
}
