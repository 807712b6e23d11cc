"""Checks on the files of a recovered replica.

Checked invariants:
  1. Only zeros follow the last batch of the journal, both in the page cache and on disk. A torn write is
     truncated before the next append, so that no later recovery can mistake it for data.
  2. A quiescent replica has only the files that it needs, and keeps open only files that it will write.
  3. A replica writes at most one snapshot and receives at most one at a time. Other partial snapshots are
     removed.
  4. `raftcoord recover` finds every entry that a replica had synced, or reports a defect.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from raftcoord.backup.offline_reader import open_offline_replica
from raftcoord.testing.world.faulty_disk import FaultyDisk
from raftcoord.testing.world.violation import Violation
from simulator.faults.images import copy_of

QUARANTINE_PREFIXES: Final = ("/data/damaged/", "/data/given_up/")
LOCK: Final = "/data/lock"
SNAPSHOTS: Final = "/data/snapshots/"
TEMPORARY: Final = ".tmp"


def check_no_torn_tail(name: str, disk: FaultyDisk, ends: Mapping[str, int]) -> None:
    """Check that only zeros follow the end offset of each file in `ends`.

    Raises:
        Violation: a file has data after its end.
    """
    for path, end in ends.items():
        inode = disk.files[path]
        for what, data in (("in the page cache", inode.current), ("on disk", inode.durable)):
            leftovers = bytes(data[end:]).strip(b"\0")
            if leftovers:
                raise Violation(
                    "a torn tail is cut",
                    f"{name} appends at byte {end} of {path}, but {leftovers!r:.80} follows {what}",
                )


def check_files(name: str, disk: FaultyDisk, needed: set[str], written: Iterable[str]) -> None:
    """Check which files a quiescent replica has on disk and has open.

    Args:
        needed: the journal and snapshot files that must exist.
        written: the files that must be open, besides the lock file.

    Raises:
        Violation: a file is leaked or missing.
    """
    opened = sorted(file.path for file in disk.open_files)
    present = {
        path for path in disk.files if path.count("/") > 2 and not path.startswith(QUARANTINE_PREFIXES)
    }
    # A snapshot whose removal failed stays until the next snapshot is written.
    present -= {path for path in disk.not_removed - needed if "/snapshots/" in path}
    if present != needed:
        raise Violation("at rest", f"{name} has the files {sorted(present)}, expected {sorted(needed)}")
    if opened != sorted((LOCK, *written)):
        raise Violation("at rest", f"{name} has an unexpected set of open files: {opened}")


def check_recover_reports_loss(replica_id: str, disk: FaultyDisk, synced: tuple[int, int]) -> None:
    """Check invariant 4 on a copy of a damaged disk. `synced` is the (term, index) of the last synced entry.

    Raises:
        Violation: `recover` would take a shortened log for the replica's complete log.
    """
    if synced == (0, 1):  # PySyncObj starts an empty log with this no-op, so there was nothing to lose
        return
    with open_offline_replica(copy_of(disk), "/data") as found:
        if found.id == replica_id and found.last < synced and not found.defects:
            text = f"{replica_id} had synced {synced}, but recover finds {found.last} and reports no defect"
            raise Violation("recover reports losses", text)


def orphaned_snapshot_files(disk: FaultyDisk) -> list[str]:
    """Return the partial snapshot files that are no longer in use, except those whose removal failed."""
    opened = [file.path for file in disk.open_files if file.path.endswith(TEMPORARY)]
    partial_files = {path for path in disk.files if path.startswith(SNAPSHOTS) and path.endswith(TEMPORARY)}
    leftovers = partial_files - {*opened} - disk.not_removed
    for purpose in ("write", "receive"):  # only the newest file of each purpose is in use
        same = sorted((path for path in opened if f"/{purpose}-" in path), key=_number)
        leftovers.update(same[:-1])
    return sorted(leftovers)


def _number(path: str) -> int:
    return int(path.removesuffix(TEMPORARY).rpartition("-")[2])
