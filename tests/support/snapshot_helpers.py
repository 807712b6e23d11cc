"""Helpers for snapshot tests: a disk, a snapshot store and small states."""

import asyncio

from raftcoord.storage.snapshot.store import SnapshotMeta, SnapshotStore
from raftcoord.testing.world.faulty_disk import FaultyDisk

DIRECTORY = "/data/snapshots"
SEED = 20_240_601
SLICES = [b"first", b"x" * 100_000, b"", b"y" * 300_000, b"last"]


def new_disk() -> FaultyDisk:
    disk = FaultyDisk()
    disk.make_directory(DIRECTORY)
    return disk


def open_store(disk: FaultyDisk) -> SnapshotStore:
    return SnapshotStore.open(disk=disk, directory=DIRECTORY)


def write(store: SnapshotStore, index: int, term: int = 1, slices: list[bytes] | None = None) -> SnapshotMeta:
    return asyncio.run(store.write(index, term, iter(SLICES if slices is None else slices)))


def small(index: int) -> list[bytes]:
    """Return the slices of a small state that contains its index."""
    return [b"state of ", b"%d" % index, b"." * (index % 7)]
