"""Opens a journal on a simulated disk."""

from raftcoord.storage.journal.journal import Journal
from raftcoord.testing.world.faulty_disk import FaultyDisk

DIRECTORY = "/data/journal"


def new_disk() -> FaultyDisk:
    disk = FaultyDisk()
    disk.make_directory(DIRECTORY)
    return disk


def open_journal(
    disk: FaultyDisk, snapshot: tuple[int, int] | None = None, *, segment_bytes: int = 8192
) -> Journal:
    return Journal.open(disk=disk, directory=DIRECTORY, segment_bytes=segment_bytes, snapshot=snapshot)
