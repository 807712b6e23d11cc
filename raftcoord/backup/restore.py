"""Begins a new cluster with the state of an old one.

The old cluster continued after this state was saved, for an unknown time. Its clients may still have
fences, revisions and offsets that they got then.

Invariants:
  1. The new cluster has no sessions, and nothing in it is held.
  2. It counts on from the wall clock: milliseconds since 1970 × `NUMBERS_PER_MS`. No cluster counts that
     fast. So this is above every number that the old one gave out, also if that was restored itself.
  3. It has one member with a new identity: two clusters from one backup never take each other for the same.
     No replica of the old one can take part in it, and none with an empty folder can outvote it.
     It knows who belonged to the old one, and sends them away if they come back (`Admission.is_predecessor_member`).
  4. Until its folder is complete, no replica starts with it. The journal comes first and the identity last:
     between them, a replica refuses the folder.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import os
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from raftcoord.backup.backup_file import BackupError, BackupInfo, open_backup
from raftcoord.backup.predecessor import PredecessorCluster
from raftcoord.machine import Machine
from raftcoord.members.membership import restored_membership
from raftcoord.objects.kinds import KINDS
from raftcoord.protocol.values import Name, unpack_value
from raftcoord.runtime import Disk, Runtime
from raftcoord.runtime.clock import wall_clock_ms
from raftcoord.storage.data_directory import DataDirectory
from raftcoord.storage.errors import FatalError
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.snapshot.store import SnapshotStore

NUMBERS_PER_MS: Final = 1000
SCHEDULES_SHOWN: Final = 5
SEGMENT_BYTES: Final = 16 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class NewCluster:
    """What a new cluster begins with.

    Attributes:
        ended: the number of sessions that the old state had.
        tokens: their names; some may have been removed after the state was saved.
        schedules: the names of the first ones that go on by themselves.
        schedule_count: how many do.
        denied_count: how many others put nothing, because no token permits them any more.
    """

    data_dir: str
    name: str
    identity: str
    ended_sessions: int
    counts: dict[str, int]
    tokens: tuple[str, ...] = ()
    schedules: tuple[Name, ...] = ()
    schedule_count: int = 0
    denied_count: int = 0


def restore(
    path: str,
    data_dir: str,
    name: str,
    *,
    without_tokens: bool = False,
    without_schedules: bool = False,
    now_ms: int | None = None,
) -> tuple[BackupInfo, NewCluster]:
    """Make the data folder of a new cluster with the state in a backup.

    Args:
        data_dir: a folder that is new, or has no data of a replica.
        name: of the new cluster's only member.
        now_ms: the wall clock, for tests.

    Raises:
        BackupError: the backup or the folder cannot be used, or the clock is wrong. If it is about the backup
            or the clock, nothing was written.
        ValueError: the name is empty or too long.
    """
    now_ms = wall_clock_ms() if now_ms is None else now_ms
    machine = Machine(KINDS)
    with open_backup(path) as backup:
        info = backup.info
        predecessor = PredecessorCluster.from_membership(
            backup.membership(), info.founders, [info.identity, *info.seen]
        )
        try:
            machine.restore(backup.slices())
        except ValueError as error:
            raise BackupError(f"the backup {path} cannot be restored by this release: {error}") from None
    if now_ms < info.taken_at_ms:
        raise BackupError(
            f"the clock of this machine says {format_utc_time(now_ms)}, but the backup was taken at "
            f"{format_utc_time(info.taken_at_ms)}: set the clock, then repeat this"
        )
    new_cluster = bootstrap_from_state(
        machine,
        (info.index, info.term),
        data_dir,
        name,
        now_ms,
        predecessor=predecessor,
        without_tokens=without_tokens,
        without_schedules=without_schedules,
    )
    return info, new_cluster


def bootstrap_from_state(
    machine: Machine,
    position: tuple[int, int],
    data_dir: str,
    name: str,
    now_ms: int,
    *,
    predecessor: PredecessorCluster | None = None,
    without_tokens: bool = False,
    without_schedules: bool = False,
) -> NewCluster:
    """Make the data folder of a new cluster with the state of a machine, which changes.

    Args:
        position: (index, term) of the last entry that the state covers.
        older: the cluster from which it comes.

    Raises:
        BackupError: the clock is behind the old cluster's numbers, or the folder cannot be used.
    """
    ended_sessions = machine.counts()["sessions"]
    try:
        machine.reset_for_restore(now_ms * NUMBERS_PER_MS, without_tokens=without_tokens)
    except ValueError as error:
        raise BackupError(
            f"the clock of this machine says {format_utc_time(now_ms)}, which cannot be right: {error}; set the "
            "clock, then repeat this"
        ) from None
    schedules = machine.schedules
    if without_schedules:
        for key in list(schedules.persistent_names()):
            schedules.remove(key)
    index, term = position
    creation = create_data_directory(
        runtime=Runtime(),
        path=data_dir,
        name=name,
        index=index,
        term=term,
        slices=machine.begin_snapshot(),
        predecessor=predecessor,
    )
    try:
        identity = asyncio.run(creation)
    except FatalError as error:
        raise BackupError(str(error)) from None
    tokens = tuple(name.decode() for name in machine.tokens.table)
    kept = [key for key in schedules.persistent_names() if schedules.is_permitted(schedules.table[key])]
    return NewCluster(
        data_dir,
        name,
        identity,
        ended_sessions,
        machine.counts(),
        tokens,
        tuple(unpack_value(key) for key in kept[:SCHEDULES_SHOWN]),
        len(kept),
        sum(1 for _ in schedules.persistent_names()) - len(kept),
    )


async def create_data_directory(
    *,
    runtime: Runtime,
    path: str,
    name: str,
    index: int,
    term: int,
    slices: Iterator[bytes],
    predecessor: PredecessorCluster | None = None,
    segment_bytes: int = SEGMENT_BYTES,
) -> str:
    """Make the folder of the only member; return its identity.

    Args:
        index, term: the last entry that the state covers. The log of the new cluster goes on behind it.
        slices: the state; see `StateMachine.begin_snapshot`.
        older: the cluster from which it comes: its members are never let in.

    Raises:
        FatalError: the folder has data of a replica, or the disk failed.
    """
    predecessor = predecessor or PredecessorCluster()
    data_directory = DataDirectory.create(
        disk=runtime.disk, rng=runtime.rng, path=path, name=name, older=predecessor.voters
    )
    try:
        _create_journal(runtime, data_directory, index, term, segment_bytes)
        store = SnapshotStore.open(disk=runtime.disk, directory=data_directory.snapshot_directory)
        members = (
            restored_membership(name, data_directory.identity, predecessor.identities).encode()
            if predecessor.identities
            else b""
        )
        await store.write(index, term, slices, members)
        data_directory.record_members({name: data_directory.identity})
        return data_directory.identity
    except Exception:
        with contextlib.suppress(OSError):  # then the folder is refused until somebody deletes it
            _remove_partial_data(runtime.disk, data_directory)
        raise
    finally:
        data_directory.close()


def _create_journal(
    runtime: Runtime, data_directory: DataDirectory, index: int, term: int, segment_bytes: int
) -> None:
    journal = Journal.open(
        disk=runtime.disk,
        directory=data_directory.journal_directory,
        segment_bytes=segment_bytes,
        snapshot=None,
        salt=runtime.rng.token(16),
    )
    with contextlib.closing(journal):
        journal.set_hard_state(term, None)
        journal.reset_to(index, term)
        journal.sync()


def _remove_partial_data(disk: Disk, data_directory: DataDirectory) -> None:
    """Remove what was written, the journal last: until then no replica starts with the folder."""
    if disk.exists(f"{data_directory.path}/identity"):
        return  # complete, but perhaps not on stable storage
    for directory in (data_directory.snapshot_directory, data_directory.journal_directory):
        for name in disk.list_directory(directory):
            disk.remove(f"{directory}/{name}")
        disk.sync_directory(directory)


def copy_ownership(reference_dir: str, data_dir: str) -> None:
    """Give a data folder that root has made, and all that is in it, to the owner of a folder.

    Raises:
        OSError: this failed; the data is complete.
    """
    if sys.platform == "win32" or os.geteuid() != 0:
        return
    owner = os.stat(reference_dir)
    for root, _, files in os.walk(data_dir):
        for path in (root, *(os.path.join(root, name) for name in files)):
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


def format_utc_time(at_ms: int) -> str:
    """Return a moment as people write it, in UTC."""
    timestamp = datetime.datetime.fromtimestamp(at_ms // 1000, datetime.UTC)
    return timestamp.strftime("%Y-%m-%d %H:%M:%S UTC")
