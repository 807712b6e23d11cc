"""Begins a new cluster with the state of an old one.

The old cluster continued after this state was saved, for an unknown time. Its clients may still have
fences, revisions and offsets that they got then.

Invariants:
  1. The new cluster has no sessions, and nothing in it is held.
  2. It counts on from the wall clock: milliseconds since 1970 × `NUMBERS_PER_MS`. No cluster counts that
     fast. So this is above every number that the old one gave out, also if that was restored itself.
  3. It has one member with a new identity: two clusters from one backup never take each other for the same.
     No replica of the old one can take part in it, and none with an empty folder can outvote it.
     It knows who belonged to the old one, and sends them away if they come back (`Admission.is_older`).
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

from raftcoord.backup.backup_file import BackupError, BackupInfo, opened_backup
from raftcoord.backup.predecessor import OlderCluster
from raftcoord.machine import Machine
from raftcoord.members.membership import succeeding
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
    ended: int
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
    with opened_backup(path) as backup:
        info = backup.info
        older = OlderCluster.of(backup.membership(), info.founders, [info.identity, *info.seen])
        try:
            machine.restore(backup.slices())
        except ValueError as error:
            raise BackupError(f"the backup {path} cannot be restored by this release: {error}") from None
    if now_ms < info.taken_at_ms:
        raise BackupError(
            f"the clock of this machine says {time_text(now_ms)}, but the backup was taken at "
            f"{time_text(info.taken_at_ms)}: set the clock, then repeat this"
        )
    made = begin_cluster(
        machine,
        (info.index, info.term),
        data_dir,
        name,
        now_ms,
        older=older,
        without_tokens=without_tokens,
        without_schedules=without_schedules,
    )
    return info, made


def begin_cluster(
    machine: Machine,
    position: tuple[int, int],
    data_dir: str,
    name: str,
    now_ms: int,
    *,
    older: OlderCluster | None = None,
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
    ended = machine.counts()["sessions"]
    try:
        machine.begin_anew(now_ms * NUMBERS_PER_MS, without_tokens=without_tokens)
    except ValueError as error:
        raise BackupError(
            f"the clock of this machine says {time_text(now_ms)}, which cannot be right: {error}; set the "
            "clock, then repeat this"
        ) from None
    schedules = machine.schedules
    if without_schedules:
        for each in list(schedules.kept()):
            schedules.remove(each)
    index, term = position
    founding = found_cluster(
        runtime=Runtime(),
        path=data_dir,
        name=name,
        index=index,
        term=term,
        slices=machine.begin_snapshot(),
        older=older,
    )
    try:
        identity = asyncio.run(founding)
    except FatalError as error:
        raise BackupError(str(error)) from None
    tokens = tuple(name.decode() for name in machine.tokens.table)
    kept = [each for each in schedules.kept() if schedules.is_permitted(schedules.table[each])]
    return NewCluster(
        data_dir,
        name,
        identity,
        ended,
        machine.counts(),
        tokens,
        tuple(unpack_value(each) for each in kept[:SCHEDULES_SHOWN]),
        len(kept),
        sum(1 for _ in schedules.kept()) - len(kept),
    )


async def found_cluster(
    *,
    runtime: Runtime,
    path: str,
    name: str,
    index: int,
    term: int,
    slices: Iterator[bytes],
    older: OlderCluster | None = None,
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
    older = older or OlderCluster()
    folder = DataDirectory.begin(disk=runtime.disk, rng=runtime.rng, path=path, name=name, older=older.voters)
    try:
        _begin_journal(runtime, folder, index, term, segment_bytes)
        store = SnapshotStore.open(disk=runtime.disk, directory=folder.snapshot_directory)
        members = succeeding(name, folder.identity, older.identities).encode() if older.identities else b""
        await store.write(index, term, slices, members)
        folder.record_members({name: folder.identity})
        return folder.identity
    except Exception:
        with contextlib.suppress(OSError):  # then the folder is refused until somebody deletes it
            _empty(runtime.disk, folder)
        raise
    finally:
        folder.close()


def _begin_journal(
    runtime: Runtime, folder: DataDirectory, index: int, term: int, segment_bytes: int
) -> None:
    journal = Journal.open(
        disk=runtime.disk,
        directory=folder.journal_directory,
        segment_bytes=segment_bytes,
        snapshot=None,
        salt=runtime.rng.token(16),
    )
    with contextlib.closing(journal):
        journal.set_term(term, None)
        journal.reset_to(index, term)
        journal.sync()


def _empty(disk: Disk, folder: DataDirectory) -> None:
    """Remove what was written, the journal last: until then no replica starts with the folder."""
    if disk.exists(f"{folder.path}/identity"):
        return  # complete, but perhaps not on stable storage
    for directory in (folder.snapshot_directory, folder.journal_directory):
        for name in disk.list_directory(directory):
            disk.remove(f"{directory}/{name}")
        disk.sync_directory(directory)


def give_to_owner_of(folder: str, data_dir: str) -> None:
    """Give a data folder that root has made, and all that is in it, to the owner of a folder.

    Raises:
        OSError: this failed; the data is complete.
    """
    if sys.platform == "win32" or os.geteuid() != 0:
        return
    owner = os.stat(folder)
    for inside, _, files in os.walk(data_dir):
        for path in (inside, *(os.path.join(inside, name) for name in files)):
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


def time_text(at_ms: int) -> str:
    """Return a moment as people write it, in UTC."""
    moment = datetime.datetime.fromtimestamp(at_ms // 1000, datetime.UTC)
    return moment.strftime("%Y-%m-%d %H:%M:%S UTC")
