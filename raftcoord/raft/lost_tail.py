"""Lets a single replica continue after its disk has lost the end of the log (`Action.ACCEPT_LOSS`).

Clients may hold fencing tokens, revisions and offsets from the lost entries. So what remains is treated like
a backup (`backup/restore.py`): all sessions end, and the counters continue from the wall clock. The result is
stored as a snapshot beyond the old log, which needs no new operation and so works at any cluster version.

Invariants:
  1. The synced mark is the only evidence of the loss. Until the snapshot is durable, the mark is not reset,
     and no batch is appended that could pass for a lost batch. After a crash, the steps are repeated.
"""

from collections.abc import Sequence
from contextlib import closing

from raftcoord.raft.interface import NUMBERS_PER_MS, StateMachine
from raftcoord.runtime import Disk
from raftcoord.runtime.clock import wall_clock_ms
from raftcoord.storage.data_directory import DataDirectory
from raftcoord.storage.errors import FatalError, journal_damaged, journal_failed
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.journal.memory_log import COMMAND, MEMBERS, NO_OP, Entry, MemoryLog
from raftcoord.storage.journal.recovery import recover
from raftcoord.storage.journal.synced_mark import NO_BATCH, SyncedMark
from raftcoord.storage.snapshot.store import SnapshotStore


def continue_without_tail(
    directory: DataDirectory, store: SnapshotStore, machine: StateMachine, *, segment_bytes: int, salt: bytes
) -> None:
    """Replace the remaining log with a snapshot. `machine` has the latest snapshot, before and after.

    Raises:
        FatalError: more than the tail is lost, the clock is wrong, or the disk failed.
    """
    disk, path, old = directory.disk, directory.journal_directory, store.latest
    index, term, members = (0, 0, b"") if old is None else (old.index, old.term, old.members)
    log = _remaining_log(disk, path, index)
    entries = log.entries[index + 1 - log.first_index :]
    # Advanced counters would keep an empty store from bootstrapping, so it would run without authentication.
    if old is None and not any(command[:1] == COMMAND for command, _, _ in entries):
        raise FatalError(
            f"the disk has lost the whole log in {path}: restore a backup with `raftcoord restore`, or "
            "start a new cluster with an empty data directory"
        )
    members = _replay(entries, machine) or members
    _end_sessions_and_advance_counters(machine)
    mark = SyncedMark(disk, directory.path)
    try:
        reached = (mark.read() or NO_BATCH).durable_mark
        index = max(index, log.last_index, reached.last_index) + 1
        term = max(term, log.term, reached.term) + 1
        store.write_blocking(index, term, machine.begin_snapshot(), members)
        journal = Journal.open(
            disk=disk, directory=path, segment_bytes=segment_bytes, snapshot=(index, term), salt=salt
        )
        with closing(journal):
            journal.set_hard_state(term, None)
            journal.sync()
        mark.reset()
    except OSError as error:
        raise journal_failed("using", mark.path, error) from error
    machine.restore(store.read())


def _remaining_log(disk: Disk, path: str, snapshot_index: int) -> MemoryLog:
    """Read the log without `Journal.open`, which may append a batch (invariant 1)."""
    recovered = recover(disk, path, snapshot_index=snapshot_index)
    if recovered is None:
        raise journal_damaged(path, "all segment files are missing")
    for segment in filter(None, (recovered.active, recovered.spare)):
        segment.close()
    log = recovered.log
    # A log that was reset starts with a stub for the snapshot's last entry, never after it.
    if log.first_index > max(snapshot_index, 1):
        raise journal_damaged(path, f"the log starts at entry {log.first_index}, which no snapshot covers")
    return log


def _replay(entries: Sequence[Entry], machine: StateMachine) -> bytes:
    """Apply entries, and return the last encoded membership among them. A sole voter commits every entry."""
    members = b""
    for command, index, _ in entries:
        if command[:1] == COMMAND:
            machine.apply_entry(memoryview(command)[1:])
        elif command[0] == MEMBERS:
            members = command[1:]
        elif command[:1] != NO_OP:
            raise FatalError(f"log entry {index} was written by a newer release: install that release")
    return members


def _end_sessions_and_advance_counters(machine: StateMachine) -> None:
    try:
        machine.reset_for_restore(wall_clock_ms() * NUMBERS_PER_MS)
    except ValueError as error:
        raise FatalError(
            f"the disk has lost the end of the log, and this machine's clock is too far behind to issue "
            f"larger fencing tokens ({error}): correct the clock and restart the replica"
        ) from None
