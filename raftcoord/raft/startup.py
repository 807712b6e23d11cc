"""Opens the data folder of a replica, in the order that recovery needs.

folder (lock, identity) -> snapshot, and the state machine from it -> journal aligned to it -> members

Invariants:
  1. If a part of the folder is refused, nothing of the snapshot stays in the state machine: the next try may
     find another one, or none.
"""

from __future__ import annotations

import logging
from contextlib import ExitStack, suppress

import msgspec
from msgspec.structs import replace

from raftcoord.members.admission import Admission
from raftcoord.members.bootstrap import Bootstrap
from raftcoord.members.eligibility_actions import follow, found_among
from raftcoord.members.membership import Contact
from raftcoord.members.membership_log import MembershipLog, newest_members
from raftcoord.raft.interface import EngineConfig, StateMachine
from raftcoord.runtime import Disk, Runtime
from raftcoord.storage.boot_history import BootHistory
from raftcoord.storage.data_directory import DataDirectory, RestartRequired, read_owner
from raftcoord.storage.eligibility import Condition, Diagnosis
from raftcoord.storage.errors import FatalError, FolderDamaged
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.journal.synced_mark import SyncedMark
from raftcoord.storage.repair import find_reached
from raftcoord.storage.snapshot.store import SnapshotStore
from raftcoord.storage.space_reserve import ReservedDisk, Reserves
from raftcoord.storage.vote_floor import VoteFloor

logger = logging.getLogger(__name__)


class RecoveredState(msgspec.Struct, frozen=True):
    """What a replica has on its disk."""

    folder: DataDirectory
    store: SnapshotStore
    journal: Journal
    bootstrap: Bootstrap
    admission: Admission
    lives: BootHistory
    in_force: MembershipLog
    reserves: Reserves
    promise: VoteFloor


def recover(config: EngineConfig, runtime: Runtime, state_machine: StateMachine) -> RecoveredState:
    """Read the data folder, and restore the state machine from the newest snapshot.

    If the folder is damaged, do what follows (`eligibility.py`), and read it again.

    Raises:
        FatalError: the folder cannot be used; all files are closed again.
    """
    if config.name not in config.peers:
        raise FatalError(f"replica {config.name!r} is not among the members {sorted(config.peers)}")
    reserves = Reserves(
        disk=runtime.disk, clock=runtime.clock, data_dir=config.data_dir, segment_bytes=config.segment_bytes
    )
    disk = ReservedDisk(runtime.disk, reserves.journal)
    with ExitStack() as opened:
        follows: FatalError | None = None
        folder: DataDirectory | None = None
        while follows is None:
            try:
                if folder is None:
                    folder = DataDirectory.open(
                        disk=disk,
                        rng=runtime.rng,
                        path=config.data_dir,
                        name=config.name,
                        joins=bool(config.join),
                    )
                    opened.callback(folder.close)
                recovered = _read(config, runtime, state_machine, folder, reserves)
                opened.pop_all()
                return recovered
            except FolderDamaged as damage:
                follows = follow(_examine(config, disk, damage), disk)
                if follows is not None and not isinstance(follows, RestartRequired):
                    damage.args = (f"{damage}. {follows}",)
                    damage.__cause__ = follows.__cause__ or damage.__cause__
                    raise
                logger.warning("damage_found error=%s", damage)
    return recover(config, runtime, state_machine)  # the folder is empty now


def _examine(config: EngineConfig, disk: Disk, damage: FolderDamaged) -> Diagnosis:
    """Return what was found of a damaged folder. What cannot be read stays unknown."""
    path, left, now, own_id, facts = config.data_dir, damage.left, None, "", Condition.DAMAGED
    with suppress(OSError, ValueError, FatalError):
        now = newest_members(disk, path)
        owner = read_owner(disk, path)
        own_id, facts = owner.id, facts | Condition.HEALS.when(config.heal and owner.members is not None)
    found = found_among(facts, now, own_id, own_contact(config, "", disk), path)
    if left is None:
        return found
    is_moving, reached = False, None
    with suppress(OSError, FatalError):
        is_moving = VoteFloor(disk, path).is_moving
        reached = None if is_moving else find_reached(disk, path, left)
    facts = Condition.IS_MOVING.when(is_moving) | Condition.REACH_KNOWN.when(reached is not None)
    facts |= Condition.END_LOST.when(left.is_end_lost)
    return replace(found, facts=found.facts | facts, left=left, reached=reached)


def own_contact(config: EngineConfig, identity: str, disk: Disk) -> Contact:
    """Return what a replica says of itself."""
    address, folder = config.peers[config.name], disk.place(config.data_dir)
    return Contact(config.name, identity, address, config.client_address, folder)


def _read(
    config: EngineConfig,
    runtime: Runtime,
    state_machine: StateMachine,
    folder: DataDirectory,
    reserves: Reserves,
) -> RecoveredState:
    """Read what is in the folder. Raises FatalError; then nothing of it is open, or in the state machine."""
    disk = ReservedDisk(runtime.disk, reserves.journal)
    with ExitStack() as undo:
        undo.callback(state_machine.clear)
        promise = VoteFloor(disk, folder.path)
        store = SnapshotStore.open(
            disk=ReservedDisk(runtime.disk, reserves.snapshot),
            directory=folder.snapshot_directory,
            restore=state_machine.restore,
        )
        snapshot = store.latest
        journal = Journal.open(
            disk=disk,
            directory=folder.journal_directory,
            segment_bytes=config.segment_bytes,
            snapshot=None if snapshot is None else (snapshot.index, snapshot.term),
            salt=runtime.rng.token(16),
            must_exist=folder.members is not None,
            was_moved=promise.is_moving,
            synced=SyncedMark(runtime.disk, folder.path).read(),
        )
        undo.callback(journal.close)
        promise.resume(journal)
        lives = BootHistory(disk, folder, runtime.rng)
        # After the journal: the folder of a single replica forms here, and a formed folder must have one.
        clock = None if config.found else runtime.clock
        bootstrap = Bootstrap(folder, config.name, list(config.peers), clock)
        in_force = MembershipLog(
            journal, bootstrap.founders, None if snapshot is None else (snapshot.index, snapshot.members)
        )
        undo.pop_all()
    admission = Admission(folder, bootstrap, in_force, may_heal=config.heal)
    return RecoveredState(folder, store, journal, bootstrap, admission, lives, in_force, reserves, promise)
