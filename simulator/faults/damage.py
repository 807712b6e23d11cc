"""The shapes of disk damage: flipped bits, bad sectors, and zeroed, reverted or removed blocks and files.

`choose_damage` combines a place (`bit_rot.PLACES`) with a shape (`SHAPES`). It produces what disks produce,
and does not ask whether a replica can survive it. `hides_recent_writes` is the one exclusion of the manual.
"""

import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple, TypeAlias

from raftcoord.storage.journal.batch_format import PLAIN
from raftcoord.storage.journal.segment import HEADER_BYTES
from raftcoord.testing.world.faulty_disk import PAGE_BYTES, FaultyDisk, Inode
from simulator.faults.bit_rot import (
    JOURNAL,
    PLACES,
    BadSector,
    Corruption,
    flip_bit,
    stored_batches,
)

Image: TypeAlias = Mapping[str, bytes]  # the contents of a disk at one time, by path

BLOCK_SIZES: Final = (PAGE_BYTES, PAGE_BYTES, 2 * PAGE_BYTES, 4096)
# Model limit: only these shapes hit a running replica, because `is_present` shows when it has handled them.
IN_PLACE_SHAPES: Final = ("flip", "bad_sector", "zeros", "ones", "noise")
_GARBLING_SHAPES: Final = frozenset({"flip", "bad_sector", "ones", "noise"})  # they never look unwritten


@dataclass(frozen=True, slots=True)
class Overwrite:
    """The bytes of a file from `start` on have changed from `original` to `bad`."""

    path: str
    start: int
    size_bytes: int
    inode: Inode = field(repr=False)  # a later file of the same name may have the same bytes, such as zeros
    bad: bytes = field(repr=False)
    original: bytes = field(repr=False)
    _rewritten: set[int] = field(default_factory=set, init=False, repr=False, compare=False)

    def inject(self, disk: FaultyDisk) -> None:
        for data in (self.inode.current, self.inode.durable):
            data[self.start : self.start + self.size_bytes] = self.bad
        self.inode.observers.append(self._on_write)

    def repair(self, disk: FaultyDisk) -> None:
        """Undo what is left of the damage, and keep what the replica has written since."""
        self.inode.observers.remove(self._on_write)
        self.inode.restore(
            (at, good, bad)
            for at, (good, bad) in enumerate(zip(self.original, self.bad, strict=True), self.start)
            if good != bad and at not in self._rewritten
        )
        self._rewritten.clear()

    def is_present(self, disk: FaultyDisk) -> bool:
        found = self.inode.current[self.start : self.start + self._used_bytes]
        return disk.files.get(self.path) is self.inode and found == self.bad[: self._used_bytes]

    @property
    def _used_bytes(self) -> int:
        """The length of the part that held data. A running replica may append to the rest."""
        used = len(self.original.rstrip(b"\0"))
        return used if self.bad[:used] != self.original[:used] else self.size_bytes

    def _on_write(self, data: bytes, offset: int) -> None:
        """Record the written bytes that happen to equal the damage, which `repair` must not revert."""
        overlap = range(max(offset, self.start), min(offset + len(data), self.start + self.size_bytes))
        self._rewritten.update(at for at in overlap if data[at - offset] == self.bad[at - self.start])


@dataclass(frozen=True, slots=True)
class Replacement:
    """A whole file has other `contents`, or is gone if they are None. Its replica must not be running."""

    path: str
    contents: bytes | None = field(repr=False)
    original: bytes | None = field(repr=False)

    def __repr__(self) -> str:
        return f"<{self.path} is {'removed' if self.contents is None else f'{len(self.contents)} bytes'}>"

    def inject(self, disk: FaultyDisk) -> None:
        disk.put_file(self.path, self.contents)

    def repair(self, disk: FaultyDisk) -> None:
        disk.put_file(self.path, self.original)

    def is_present(self, disk: FaultyDisk) -> bool:
        """Always false: a replica may do without a file that it does not need, or with an older version."""
        return False


class _Spot(NamedTuple):
    """A random byte at `offset` in a batch, header or file that spans `start` to `stop`."""

    disk: FaultyDisk
    rng: random.Random
    earlier: Sequence[Image]
    path: str
    start: int
    stop: int
    offset: int

    @property
    def contents(self) -> bytes:
        return bytes(self.disk.files[self.path].current)

    def older_version(self) -> bytes:
        """Choose other contents that the file once had, or return its contents if there are none."""
        now = self.contents
        return self.rng.choice(
            [old for image in self.earlier if (old := image.get(self.path, now)) != now] or [now]
        )


def _overwrite(disk: FaultyDisk, path: str, start: int, bad: bytes) -> list[Corruption]:
    """Return the damage of writing `bad` at `start`, within the file's size; empty if it changes nothing."""
    inode = disk.files[path]
    original = bytes(inode.current[start : start + len(bad)])
    bad = bad[: len(original)]
    return [] if bad == original else [Overwrite(path, start, len(bad), inode, bad, original)]


def _fill_block(fill: Callable[[_Spot, int, int], bytes], spot: _Spot) -> list[Corruption]:
    size_bytes = spot.rng.choice(BLOCK_SIZES)
    start = spot.offset - spot.offset % size_bytes
    return _overwrite(spot.disk, spot.path, start, fill(spot, start, size_bytes))


def _noise(spot: _Spot, start: int, size_bytes: int) -> bytes:
    return spot.rng.randbytes(size_bytes).replace(b"\0", b"\1")  # "zeros" covers a zeroed stamp


def _cut(spot: _Spot) -> list[Corruption]:
    """Zero a file from a sector or from the start of a batch. A journal loses all later batches too."""
    start = spot.rng.choice((spot.start, *[spot.offset - spot.offset % PAGE_BYTES] * 3))
    damage = _overwrite(spot.disk, spot.path, start, bytes(len(spot.contents)))
    for path, inode in sorted(spot.disk.files.items()):
        if spot.path.startswith(JOURNAL) and path.startswith(JOURNAL) and path > spot.path:
            damage += _overwrite(spot.disk, path, HEADER_BYTES, bytes(len(inode.current)))
    return damage


def _replace(spot: _Spot, contents: bytes | None) -> list[Corruption]:
    return [] if contents == spot.contents else [Replacement(spot.path, contents, spot.contents)]


def _revert_directory(spot: _Spot) -> list[Corruption]:
    """Revert all files of the journal or of the snapshot directory, including which files exist."""
    directory, now = spot.path.rpartition("/")[0], spot.disk.contents()
    if directory == "/data":
        return []  # that would be a rollback: see `data_directory.py`
    old = spot.rng.choice([*spot.earlier] or [now])
    paths = sorted(path for path in {*now, *old} if path.startswith(f"{directory}/"))
    return [
        Replacement(path, old.get(path), now.get(path)) for path in paths if old.get(path) != now.get(path)
    ]


SHAPES: Final[dict[str, Callable[[_Spot], list[Corruption]]]] = {
    "flip": lambda spot: [flip_bit(spot.disk, (spot.path, spot.start, spot.stop), spot.rng)],
    "bad_sector": lambda spot: [BadSector(spot.path, spot.offset // PAGE_BYTES)],
    "zeros": partial(_fill_block, lambda spot, start, size: bytes(size)),
    "ones": partial(_fill_block, lambda spot, start, size: b"\xff" * size),
    "noise": partial(_fill_block, _noise),
    "old_block": partial(_fill_block, lambda spot, start, size: spot.older_version()[start : start + size]),
    "cut": _cut,
    "blank": lambda spot: _overwrite(spot.disk, spot.path, 0, bytes(len(spot.contents))),
    "shorten": lambda spot: _replace(spot, spot.contents[: spot.offset - spot.offset % PAGE_BYTES]),
    "remove": lambda spot: _replace(spot, None),
    "old_file": lambda spot: _replace(spot, spot.older_version()),
    "old_directory": _revert_directory,
}


def choose_damage(
    disk: FaultyDisk, place: str, shape: str, rng: random.Random, earlier: Sequence[Image] = ()
) -> list[Corruption]:
    """Return damage of a shape at a random spot of a place, not yet injected; empty if there is none.

    Args:
        earlier: earlier images of the disk, to which blocks and files can revert.
    """
    ranges = PLACES[place](disk)
    if not ranges:
        return []
    path, start, stop = rng.choice(ranges)
    return SHAPES[shape](_Spot(disk, rng, earlier, path, start, stop, rng.randrange(start, stop)))


def hides_recent_writes(disk: FaultyDisk, damage: Sequence[Corruption], shape: str, marked: int) -> bool:
    """Whether the damage only makes the batches after number `marked` look as if they were never synced.

    The manual excludes this for the batches after the synced mark, which are at most a second old
    (consistency.md, "Durability limits"). `checks/liveness.py` checks that second.
    """
    before, batches = disk.contents(), stored_batches(disk)
    for each in damage:
        each.inject(disk)
    after = disk.contents()
    unreadable = {(path, page) for path, inode in disk.files.items() for page in inode.lost}
    for each in reversed(damage):
        each.repair(disk)
    lost = [
        batch
        for batch in batches
        if after.get(batch.path, b"")[batch.start : batch.end] != before[batch.path][batch.start : batch.end]
        or any((batch.path, at // PAGE_BYTES) in unreadable for at in (batch.start, batch.end - 1))
    ]
    if not lost or lost[-1] != batches[-1] or lost[0].number <= marked:
        return False
    return shape not in _GARBLING_SHAPES or lost[-1].format == PLAIN  # format 1 has no stamps
