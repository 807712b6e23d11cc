"""Reads whatever is intact in a stopped replica's data directory, without modifying it.

A replica refuses to start with incomplete data. This reader is for disaster recovery, when no better copy
exists: a majority of the directories is lost, or the directory was copied while its replica was running.

Invariants:
  1. The result is a state that the replica once had: an intact snapshot, and consecutive entries after it.
  2. `OfflineReplica.defects` lists everything that is missing or corrupt. A crash alone causes no defect: the
     last write may be torn, but it was never acknowledged.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace

from raftcoord.backup.log_join import Position
from raftcoord.backup.predecessor import PredecessorCluster
from raftcoord.members.membership import Membership
from raftcoord.members.membership_log import decode_membership
from raftcoord.runtime import Disk, File
from raftcoord.storage.boot_history import read_peers_met
from raftcoord.storage.data_directory import (
    NO_FLOCK_ERRNOS,
    QUARANTINE_FILE,
    Owner,
    no_flock_text,
    read_owner,
)
from raftcoord.storage.errors import FatalError, os_error_text
from raftcoord.storage.journal.memory_log import COMMAND, MEMBERS, NO_OP, Entry
from raftcoord.storage.journal.owner_tag import find_foreign_segment
from raftcoord.storage.journal.salvage import JournalRuns
from raftcoord.storage.journal.synced_mark import SyncedMark
from raftcoord.storage.rejoin import ARCHIVE_DIRECTORY, has_archive
from raftcoord.storage.repair import DAMAGED_DIRECTORY
from raftcoord.storage.snapshot.store import SnapshotStore
from raftcoord.storage.vote_floor import VoteFloor


class OfflineReadError(FatalError):
    """The data directory is unreadable or in use. The message says why, and what to do."""


@dataclass(frozen=True, slots=True)
class OfflineReplica:
    """The usable contents of a data directory.

    Attributes:
        owner: the identity file, or None if it is missing or corrupt.
        entries: the log entries after the snapshot.
        has_diverged: the replica stopped because its state differed from the quorum's.
        runs: all readable sequences of consecutive entries, including those beyond a gap.
        reached: the last entry that any file shows the log to have had.
        peers_met: the ids of the replicas that have connected to this replica.
        other_copy: after a rejoin, the less up-to-date of the archive and the current files.
    """

    path: str
    owner: Owner | None
    term: int
    snapshots: SnapshotStore
    entries: tuple[Entry, ...]
    defects: tuple[str, ...]
    has_diverged: bool = False
    runs: tuple[Sequence[Entry], ...] = ()
    reached: Position = (0, 0)
    peers_met: frozenset[str] = frozenset()
    other_copy: OfflineReplica | None = None

    @property
    def id(self) -> str:
        """The replica's Raft id, or "?" if it is unknown."""
        return "?" if self.owner is None else self.owner.id

    @property
    def _membership(self) -> Membership:
        """The latest membership in the log or the snapshot; empty if it never changed since bootstrap."""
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
        """The ids of the voters according to this log; empty if they are unknown."""
        return self._membership.voters or sorted(self._founders)

    def possible_voters(self, replicas: Sequence[OfflineReplica]) -> set[str]:
        """Return this log's voters, and the replicas that its lost part may have added.

        Args:
            replicas: the directories whose files may name further replicas.
        """
        known, named, last = self._membership, set(self.voters), self.last
        for replica in replicas:
            named.update(replica.peers_met, [replica.id] if replica.owner else ())
        named -= {member.id for member in known.members if member.standing == "learner"}
        for run in (run for replica in replicas for run in replica.runs):
            for command, index, term in run:
                if (term, index) > last and command[:1] == bytes([MEMBERS]):
                    named.update(decode_membership(command[1:]).voters)
        return named - {former.id for former in known.removed}

    @property
    def is_blank(self) -> bool:
        """Whether the replica started with an empty directory, and has not joined a cluster since."""
        return self.owner is not None and self.owner.members is None and not self.has_data

    @property
    def cluster(self) -> PredecessorCluster:
        """The cluster that the directory belongs to."""
        own = [] if self.owner is None else [self.owner.identity]
        return PredecessorCluster.from_membership(self._membership, self._founders, own)

    @property
    def snapshot_index(self) -> int:
        """The last entry that the snapshot covers, or 0 without a snapshot."""
        return 0 if self.snapshots.latest is None else self.snapshots.latest.index

    @property
    def snapshot_position(self) -> Position:
        """The (term, index) of the last entry that the snapshot covers."""
        latest = self.snapshots.latest
        return (0, 0) if latest is None else (latest.term, latest.index)

    @property
    def last(self) -> tuple[int, int]:
        """The (term, index) of the last entry. The larger value is the more up-to-date log (Raft, 5.4.1)."""
        return _last_of(self.entries) if self.entries else self.snapshot_position

    @property
    def has_data(self) -> bool:
        """Whether any state survives. A log without commands lacks even the authentication mode."""
        return self.snapshots.latest is not None or any(entry[0][:1] == COMMAND for entry in self.entries)

    def payloads(self) -> Iterator[tuple[int, bytes]]:
        """Yield the index and payload of each state machine command after the snapshot."""
        for command, index, _ in self.entries:
            if command[:1] == COMMAND:
                yield index, command[1:]
            elif command[0] not in (NO_OP[0], MEMBERS):
                raise OfflineReadError(
                    f"entry {index} in {self.path} was written by a newer release: use that release"
                )


@contextmanager
def open_offline_replica(disk: Disk, path: str) -> Iterator[OfflineReplica]:
    """Read a data directory, and keep it locked for the duration of the block.

    Raises:
        OfflineReadError: `path` is not a data directory or is in use, or the disk failed.
    """
    path = path.rstrip("/") or "/"
    with ExitStack() as stack:
        try:
            if not disk.exists(f"{path}/journal"):
                raise OfflineReadError(
                    f"{path} is not a replica's data directory: it has no 'journal' subdirectory"
                )
            if disk.exists(f"{path}/lock"):
                stack.callback(_lock(disk, path).close)
            replica = _best_of(read_data_directory(disk, path), disk)
        except OSError as error:
            raise OfflineReadError(f"cannot read data directory {path}: {os_error_text(error)}") from error
        yield replica


def _best_of(current: OfflineReplica, disk: Disk) -> OfflineReplica:
    """Return `current`, or its `given_up/` archive if the replica has not caught up since a rejoin."""
    if not has_archive(disk, current.path):
        return current
    archived = read_data_directory(disk, f"{current.path}/{ARCHIVE_DIRECTORY}")
    founders = None if current.owner is None else current.owner.members
    is_same_cluster = founders is None or archived.owner is None or founders == archived.owner.members
    if not is_same_cluster:
        return current
    if archived.last <= current.last and (founders or current.has_data):
        return replace(current, other_copy=archived)
    reason = (
        "the replica set this data aside as corrupt or rolled back, so acknowledged entries may be missing"
    )
    return replace(archived, defects=archived.defects or (reason,), other_copy=current)


def _lock(disk: Disk, path: str) -> File:
    try:
        return disk.lock(f"{path}/lock")
    except BlockingIOError:
        raise OfflineReadError(f"data directory {path} is in use: stop its replica first") from None
    except OSError as error:
        if error.errno in NO_FLOCK_ERRNOS:
            raise OfflineReadError(f"{no_flock_text(path, error)} for a copy of it") from error
        raise OfflineReadError(
            f"cannot lock data directory {path} ({error.strerror}) to keep its replica from "
            "starting: run this as the replica's user, or stop the replica and pass a copy of the "
            "directory"
        ) from error


def read_data_directory(disk: Disk, path: str) -> OfflineReplica:
    """Read a data directory. The caller keeps its replica from starting. Raises OSError."""
    defects: list[str] = []
    owner: Owner | None = None
    try:
        owner = read_owner(disk, path)
    except (OSError, ValueError) as error:
        defects.append(f"{path}/identity: {error}")
    has_diverged = disk.exists(f"{path}/{QUARANTINE_FILE}")
    if has_diverged:
        defects.append("its state diverged from the quorum, so its values may be wrong")
    repair_defects = _vote_floor_defects(disk, path)
    defects += repair_defects
    directory = f"{path}/snapshots"
    snapshots = SnapshotStore(disk=disk, directory=directory, latest=None)
    if disk.exists(directory):
        snapshots, problems = SnapshotStore.open_newest_intact(disk=disk, directory=directory)
        defects += problems
    runs = JournalRuns(disk, f"{path}/journal")
    runs.read()
    latest = snapshots.latest
    base = (0, 0) if latest is None else (latest.index, latest.term)
    is_covered = bool(runs.logs) and runs.logs[-1].first_index <= base[0] <= runs.logs[-1].last_index
    defects += runs.gaps[runs.gaps_before_last_run if is_covered else 0 :]
    entries = _entries_after_snapshot(runs, base, defects)
    last = _last_of(entries) if entries else (base[1], base[0])
    if not repair_defects:
        defects += _log_end_defects(disk, path, owner, runs, last)
    entry_runs = runs.entry_runs
    if defects and (old_runs := _runs_before_repair(disk, path, owner)) is not None:
        entry_runs += old_runs.entry_runs
        old = _entries_after_snapshot(old_runs, base, [])
        if repair_defects and old and _last_of(old) > last:
            entries = old
    return OfflineReplica(
        path=path,
        owner=owner,
        term=max([run.term for run in runs.logs] + [base[1]]),
        snapshots=snapshots,
        entries=tuple(entries),
        defects=tuple(defects),
        has_diverged=has_diverged,
        runs=tuple(entry_runs),
        reached=max(last, _recorded_end(disk, path, runs), *map(_last_of, entry_runs)) if defects else last,
        peers_met=read_peers_met(disk, path) or frozenset(),
    )


def _last_of(entries: Sequence[Entry]) -> Position:
    return entries[-1][2], entries[-1][1]


def _runs_before_repair(disk: Disk, path: str, owner: Owner | None) -> JournalRuns | None:
    """Read the log that a repair has archived. A later rejoin leaves it in place."""
    damaged = f"{path.removesuffix(f'/{ARCHIVE_DIRECTORY}')}/{DAMAGED_DIRECTORY}"
    if not disk.exists(damaged):
        return None
    # Unless the repair is still pending, the files may be left over from a member of another cluster.
    is_own = owner is not None and find_foreign_segment(disk, damaged, owner.identity) is None
    if not (is_own or _vote_floor_defects(disk, path)):
        return None
    runs = JournalRuns(disk, damaged)
    runs.read()
    return runs


def _recorded_end(disk: Disk, path: str, runs: JournalRuns) -> Position:
    """Return the last entry that the synced mark, the last batch header or the vote floor names."""
    synced = SyncedMark(disk, path).read()
    marks = [runs.last_mark, None if synced is None else synced.durable_mark]
    with suppress(FatalError):
        marks.append(VoteFloor(disk, path).durable_mark)
    return max((mark.last_entry for mark in marks if mark is not None), default=(0, 0))


def _log_end_defects(
    disk: Disk, path: str, owner: Owner | None, runs: JournalRuns, last: tuple[int, int]
) -> list[str]:
    """Report a log that may have lost its tail. `last` is the (term, index) of its last usable entry."""
    synced = SyncedMark(disk, path).read()
    if synced is None:
        is_required = owner is not None and owner.has_mark
        return [f"{path}/synced is corrupt or missing, so the log may have lost its end"] * is_required
    # The last batch's own mark covers the vote floor, so it shows a repaired log that has lost `promise`.
    mark = synced.durable_mark if synced.number >= runs.last_batch else runs.last_mark
    if mark is not None and (synced.number > runs.last_batch or mark.last_entry > last):
        return [f"the log has lost its end: it had reached at least entry {mark.last_index}"]
    return []


def _vote_floor_defects(disk: Disk, path: str) -> list[str]:
    """Report a log that was repaired and has not caught up since."""
    try:
        vote_floor = VoteFloor(disk, path)
    except FatalError as error:
        return [str(error)]
    if vote_floor.durable_mark is None:
        return []
    return [
        "its log was discarded after corruption, so acknowledged entries up to "
        f"{vote_floor.durable_mark.last_index} may be missing (the corrupt files are in "
        f"{path}/damaged)"
    ]


def _entries_after_snapshot(runs: JournalRuns, snapshot: tuple[int, int], defects: list[str]) -> list[Entry]:
    """Return the entries after `snapshot` (index, term), from the newest run that connects to it.

    Runs that a gap makes unusable are added to `defects`.
    """
    index, term = snapshot
    entries: list[Entry] = []
    for run in reversed(runs.logs):
        if run.first_index <= index + 1 and run.last_index > index:
            position = index - run.first_index
            # If the terms differ, the snapshot came from a leader that had overwritten these entries.
            if position < 0 or run.entries[position][2] == term:
                entries = run.entries[position + 1 :]
                break
    last_index = entries[-1][1] if entries else index
    defects += [
        f"entries {last_index + 1} to {run.first_index - 1} are missing, so entries {run.first_index} to "
        f"{run.last_index} cannot be used without another copy"
        for run in runs.logs
        if run.first_index > last_index + 1
    ]
    return entries
