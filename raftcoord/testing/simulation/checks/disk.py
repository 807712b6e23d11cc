"""What must hold of the files of a replica that has recovered, byte by byte.

Invariants of what is checked:
  1. Behind the last batch of the journal nothing but zeros is seen, and nothing else is durable: what a torn
     write left is cut before anything is appended, so that no later recovery can take it for data.
  2. A replica at rest has no files but those that it needs, and holds open only what it will write to.
  3. A replica writes at most one snapshot at a time, and receives at most one. Of others, nothing is left.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from raftcoord.testing.world.faulty_disk import FaultyDisk
from raftcoord.testing.world.violation import Violation

QUARANTINE_PREFIXES: Final = ("/data/damaged/", "/data/given_up/")
LOCK: Final = "/data/lock"
SNAPSHOTS: Final = "/data/snapshots/"
TEMPORARY: Final = ".tmp"


def check_no_torn_tail(name: str, disk: FaultyDisk, ends: Mapping[str, int]) -> None:
    """Look behind the ends of files, given by path.

    Raises:
        Violation: there is something.
    """
    for path, end in ends.items():
        inode = disk.files[path]
        for what, data in (("is seen", inode.current), ("is durable", inode.durable)):
            leftovers = bytes(data[end:]).strip(b"\0")
            if leftovers:
                raise Violation(
                    "a torn tail is cut",
                    f"{name} goes on at byte {end} of {path}, behind which {leftovers!r:.80} {what}",
                )


def check_files(name: str, disk: FaultyDisk, needed: set[str], written: Iterable[str]) -> None:
    """Look at what a replica at rest has on its disk, and has open there.

    Args:
        needed: the files of journal and snapshots that it needs.
        written: those that it will write to.

    Raises:
        Violation: there is more, or less.
    """
    opened = sorted(file.path for file in disk.open_files)
    present = {
        path for path in disk.files if path.count("/") > 2 and not path.startswith(QUARANTINE_PREFIXES)
    }
    # A snapshot that the disk refused to remove stays until the next one is written.
    present -= {path for path in disk.not_removed - needed if "/snapshots/" in path}
    if present != needed:
        raise Violation("at rest", f"{name} has the files {sorted(present)}, and needs {sorted(needed)}")
    if opened != sorted((LOCK, *written)):
        raise Violation("at rest", f"{name} has these files open: {opened}")


def orphaned_snapshot_files(disk: FaultyDisk) -> list[str]:
    """Return the unfinished snapshots that nobody works on; the disk did not refuse to remove them."""
    opened = [file.path for file in disk.open_files if file.path.endswith(TEMPORARY)]
    partial_files = {path for path in disk.files if path.startswith(SNAPSHOTS) and path.endswith(TEMPORARY)}
    leftovers = partial_files - {*opened} - disk.not_removed
    for purpose in ("write", "receive"):  # the newest one is worked on
        same = sorted((path for path in opened if f"/{purpose}-" in path), key=_number)
        leftovers.update(same[:-1])
    return sorted(leftovers)


def _number(path: str) -> int:
    return int(path.removesuffix(TEMPORARY).rpartition("-")[2])
