"""Reads the data folder of a replica that does not run, as far as it is whole, and never changes it.

A replica starts only with a folder in which nothing is missing. This is for the case in which there is no
other copy: a majority of the folders is lost, or the folder was copied while its replica ran.

Invariants:
  1. What is read is a state that the replica had: a whole snapshot, and the entries behind it without a gap.
  2. `OfflineReplica.defects` names everything that should be there and is not. It is empty after a crash of any kind:
     the last write may be torn then, and was never acknowledged.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass

from raftcoord.backup.predecessor import PredecessorCluster
from raftcoord.members.membership import Membership
from raftcoord.members.membership_log import decode_membership
from raftcoord.runtime import Disk, File
from raftcoord.storage.data_directory import QUARANTINE_FILE, Owner, read_owner
from raftcoord.storage.errors import FatalError, os_error_text
from raftcoord.storage.journal.memory_log import COMMAND, MEMBERS, NO_OP, Entry
from raftcoord.storage.journal.salvage import JournalRuns
from raftcoord.storage.rejoin import ARCHIVE_DIRECTORY
from raftcoord.storage.snapshot.store import SnapshotStore
from raftcoord.storage.vote_floor import VoteFloor


class OfflineReadError(FatalError):
    """The folder cannot be read, or a replica uses it; the message says why and what to do."""


@dataclass(frozen=True, slots=True)
class OfflineReplica:
    """The contents of a folder. `owner` is None if the identity file is damaged.

    `differs` is whether its replica has stopped because its state was not that of the others.
    """

    path: str
    owner: Owner | None
    term: int
    snapshots: SnapshotStore
    entries: tuple[Entry, ...]
    defects: tuple[str, ...]
    has_diverged: bool = False

    @property
    def id(self) -> str:
        """The id of its replica for the consensus."""
        return "?" if self.owner is None else self.owner.id

    @property
    def _membership(self) -> Membership:
        """The members by this log; none if those count with whom the cluster began."""
        for command, _, _ in reversed(self.entries):
            if command[:1] == bytes([MEMBERS]):
                return decode_membership(command[1:])
        latest = self.snapshots.latest
        return decode_membership(latest.members) if latest is not None and latest.members else Membership()

    @property
    def _founders(self) -> Mapping[str, str]:
        return {} if self.owner is None else self.owner.members or {}

    @property
    def voters(self) -> list[str]:
        """The ids of the members that count by this log; none if that is not known."""
        return self._membership.voters or sorted(self._founders)

    @property
    def cluster(self) -> PredecessorCluster:
        """The cluster to which the folder belongs."""
        own = [] if self.owner is None else [self.owner.identity]
        return PredecessorCluster.from_membership(self._membership, self._founders, own)

    @property
    def snapshot_index(self) -> int:
        """The last entry that the snapshot covers; 0 without one."""
        return 0 if self.snapshots.latest is None else self.snapshots.latest.index

    @property
    def last(self) -> tuple[int, int]:
        """(term, index) of the last entry. Of two logs, the one in which this is larger goes further."""
        if self.entries:
            return self.entries[-1][2], self.entries[-1][1]
        latest = self.snapshots.latest
        return (0, 0) if latest is None else (latest.term, latest.index)

    def payloads(self) -> Iterator[tuple[int, bytes]]:
        """Yield index and payload of every entry that the state machine applies behind the snapshot."""
        for command, index, _ in self.entries:
            if command[:1] == COMMAND:
                yield index, command[1:]
            elif command[0] not in (NO_OP[0], MEMBERS):
                raise OfflineReadError(f"entry {index} of {self.path} is of a newer release: use that one")


@contextmanager
def open_offline_replica(disk: Disk, path: str) -> Iterator[OfflineReplica]:
    """Read a folder, and keep its replica from starting while the block runs.

    Raises:
        SurvivorError: it is no such folder, or is in use, or the disk failed.
    """
    path = path.rstrip("/") or "/"
    with ExitStack() as stack:
        try:
            if not disk.exists(f"{path}/journal"):
                raise OfflineReadError(
                    f"{path} is not the data folder of a replica: it has no folder 'journal'"
                )
            if disk.exists(f"{path}/lock"):
                stack.callback(_lock(disk, path).close)
            replica = read_data_directory(disk, _locate_data(disk, path))
        except OSError as error:
            raise OfflineReadError(f"data folder {path} cannot be read: {os_error_text(error)}") from error
        yield replica


def _locate_data(disk: Disk, path: str) -> str:
    """Return where the data of a replica is that has given it up, and got none from others yet."""
    given_up = f"{path}/{ARCHIVE_DIRECTORY}"
    if not disk.exists(f"{given_up}/identity"):
        return path
    with suppress(OSError, ValueError):
        if read_owner(disk, path).members is not None:
            return path
    return given_up


def _lock(disk: Disk, path: str) -> File:
    try:
        return disk.lock(f"{path}/lock")
    except BlockingIOError:
        raise OfflineReadError(f"data folder {path} is in use: stop its replica first") from None
    except OSError as error:
        raise OfflineReadError(
            f"data folder {path} cannot be locked ({error.strerror}), and its replica could start meanwhile: "
            "run this as the user of the replica; or stop the replica, copy the folder, and name the copy"
        ) from error


def read_data_directory(disk: Disk, path: str) -> OfflineReplica:
    """Read a folder whose replica cannot start meanwhile. Raises OSError."""
    defects: list[str] = []
    owner: Owner | None = None
    try:
        owner = read_owner(disk, path)
    except (OSError, ValueError) as error:
        defects.append(f"{path}/identity: {error}")
    has_diverged = disk.exists(f"{path}/{QUARANTINE_FILE}")
    if has_diverged:
        defects.append("its state differed from that of a majority: values in it may be wrong")
    defects += _vote_floor_defects(disk, path)
    directory = f"{path}/snapshots"
    snapshots = SnapshotStore(disk=disk, directory=directory, latest=None)
    if disk.exists(directory):
        snapshots, problems = SnapshotStore.open_newest_intact(disk=disk, directory=directory)
        defects += problems
    runs = JournalRuns(disk, f"{path}/journal")
    runs.read()
    defects += runs.gaps
    latest = snapshots.latest
    entries = _entries_after_snapshot(
        runs, (0, 0) if latest is None else (latest.index, latest.term), defects
    )
    term = max([run.term for run in runs.logs] + [0 if latest is None else latest.term])
    return OfflineReplica(path, owner, term, snapshots, tuple(entries), tuple(defects), has_diverged)


def _vote_floor_defects(disk: Disk, path: str) -> list[str]:
    """Return what a damaged replica lacks that has not caught up with the others."""
    try:
        vote_floor = VoteFloor(disk, path)
    except FatalError as error:
        return [str(error)]
    if vote_floor.durable_mark is None:
        return []
    return [
        f"its disk was damaged, and it had acknowledged entries up to {vote_floor.durable_mark.last_index}: "
        f"some may be missing (what was damaged is in {path}/damaged)"
    ]


def _entries_after_snapshot(runs: JournalRuns, snapshot: tuple[int, int], defects: list[str]) -> list[Entry]:
    """Return the entries of the newest run that continues the snapshot (index, term)."""
    index, term = snapshot
    entries: list[Entry] = []
    for run in reversed(runs.logs):
        if run.first_index <= index + 1 and run.last_index > index:
            position = index - run.first_index
            # Else the snapshot came from a leader that had replaced these entries.
            if position < 0 or run.entries[position][2] == term:
                entries = run.entries[position + 1 :]
                break
    last_index = entries[-1][1] if entries else index
    defects += [
        f"entries {last_index + 1} to {run.first_index - 1} are missing, so entries {run.first_index} to "
        f"{run.last_index} cannot be used"
        for run in runs.logs
        if run.first_index > last_index + 1
    ]
    return entries
