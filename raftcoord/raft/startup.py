"""Crash recovery: opens a replica's data directory and loads its contents in dependency order.

    directory (lock, identity) -> snapshot and state machine -> journal and hard state -> membership

Invariants:
  1. If any part of the directory is rejected, the state machine is cleared. The next attempt may find a
     different snapshot, or none.
"""

from __future__ import annotations

import logging
from contextlib import ExitStack, suppress

import msgspec
from msgspec.structs import replace

from raftcoord.members.admission import Admission
from raftcoord.members.bootstrap import Bootstrap
from raftcoord.members.eligibility_actions import apply_policy, diagnose
from raftcoord.members.membership import Contact
from raftcoord.members.membership_log import MembershipLog, salvage_membership
from raftcoord.raft.interface import EngineConfig, StateMachine
from raftcoord.runtime import Disk, Runtime
from raftcoord.storage.boot_history import BootHistory
from raftcoord.storage.data_directory import DataDirectory, RestartRequired, read_owner
from raftcoord.storage.eligibility import Condition, Diagnosis
from raftcoord.storage.errors import DataDirectoryDamaged, FatalError
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.journal.synced_mark import SyncedMark
from raftcoord.storage.repair import find_durable_mark
from raftcoord.storage.snapshot.store import SnapshotStore
from raftcoord.storage.space_reserve import ReservedDisk, Reserves
from raftcoord.storage.vote_floor import VoteFloor

logger = logging.getLogger(__name__)


class RecoveredState(msgspec.Struct, frozen=True):
    """The durable state of a replica, opened and ready for the engine."""

    directory: DataDirectory
    store: SnapshotStore
    journal: Journal
    bootstrap: Bootstrap
    admission: Admission
    boot_history: BootHistory
    membership_log: MembershipLog
    reserves: Reserves
    vote_floor: VoteFloor


def recover(config: EngineConfig, runtime: Runtime, state_machine: StateMachine) -> RecoveredState:
    """Open the data directory and restore the state machine from the latest snapshot.

    On corruption, apply the policy in `eligibility.py`, such as repair or rejoin, and try again.

    Raises:
        FatalError: the directory is unusable. No file is left open.
    """
    if config.name not in config.peers:
        raise FatalError(f"replica {config.name!r} is not in `peers`, which lists {sorted(config.peers)}")
    reserves = Reserves(
        disk=runtime.disk, clock=runtime.clock, data_dir=config.data_dir, segment_bytes=config.segment_bytes
    )
    disk = ReservedDisk(runtime.disk, reserves.journal)
    with ExitStack() as opened:
        outcome: FatalError | None = None
        directory: DataDirectory | None = None
        while outcome is None:
            try:
                if directory is None:
                    directory = DataDirectory.open(
                        disk=disk,
                        rng=runtime.rng,
                        path=config.data_dir,
                        name=config.name,
                        joins=bool(config.join),
                    )
                    opened.callback(directory.close)
                recovered = _load_state(config, runtime, state_machine, directory, reserves)
                opened.pop_all()
                return recovered
            except DataDirectoryDamaged as corruption:
                outcome = apply_policy(_diagnose_corruption(config, disk, corruption), disk)
                if outcome is not None and not isinstance(outcome, RestartRequired):
                    corruption.args = (f"{corruption}. {outcome}",)
                    corruption.__cause__ = outcome.__cause__ or corruption.__cause__
                    raise
                logger.warning("damage_found error=%s", corruption)
    return recover(config, runtime, state_machine)  # rejoin: the next open archives the old files


def _diagnose_corruption(config: EngineConfig, disk: Disk, corruption: DataDirectoryDamaged) -> Diagnosis:
    """Collect what the policy needs to know about a corrupt directory. Unreadable facts stay unset."""
    path = config.data_dir
    intact_prefix = corruption.intact_prefix
    membership = None
    own_id = ""
    conditions = Condition.CORRUPT
    with suppress(OSError, ValueError, FatalError):
        membership = salvage_membership(disk, path)
        owner = read_owner(disk, path)
        own_id, conditions = (
            owner.id,
            conditions | Condition.HEAL_ENABLED.when(config.heal and owner.members is not None),
        )
    diagnosis = diagnose(conditions, membership, own_id, own_contact(config, "", disk), path)
    if intact_prefix is None:
        return diagnosis
    is_repairing, durable_mark = False, None
    with suppress(OSError, FatalError):
        is_repairing = VoteFloor(disk, path).is_repairing
        durable_mark = None if is_repairing else find_durable_mark(disk, path, intact_prefix)
    conditions = Condition.REPAIR_IN_PROGRESS.when(is_repairing) | Condition.DURABLE_MARK_KNOWN.when(
        durable_mark is not None
    )
    conditions |= Condition.TAIL_LOST.when(intact_prefix.is_tail_lost)
    return replace(
        diagnosis,
        conditions=diagnosis.conditions | conditions,
        intact_prefix=intact_prefix,
        durable_mark=durable_mark,
    )


def own_contact(config: EngineConfig, identity: str, disk: Disk) -> Contact:
    """Return the contact details that this replica advertises."""
    address, data_dir = config.peers[config.name], disk.place(config.data_dir)
    return Contact(config.name, identity, address, config.client_address, data_dir)


def _load_state(
    config: EngineConfig,
    runtime: Runtime,
    state_machine: StateMachine,
    directory: DataDirectory,
    reserves: Reserves,
) -> RecoveredState:
    """Load the directory's contents. On FatalError, close them and clear the state machine."""
    disk = ReservedDisk(runtime.disk, reserves.journal)
    with ExitStack() as undo:
        undo.callback(state_machine.clear)
        vote_floor = VoteFloor(disk, directory.path)
        store = SnapshotStore.open(
            disk=ReservedDisk(runtime.disk, reserves.snapshot),
            directory=directory.snapshot_directory,
            restore=state_machine.restore,
        )
        snapshot = store.latest
        journal = Journal.open(
            disk=disk,
            directory=directory.journal_directory,
            segment_bytes=config.segment_bytes,
            snapshot=None if snapshot is None else (snapshot.index, snapshot.term),
            salt=runtime.rng.token(16),
            # A bootstrapped replica must have a journal. Starting with an empty one would forget its hard
            # state and its acknowledged entries.
            must_exist=directory.members is not None,
            was_repaired=vote_floor.is_repairing,
            synced=SyncedMark(runtime.disk, directory.path).read(),
        )
        undo.callback(journal.close)
        vote_floor.finish_repair(journal)
        boot_history = BootHistory(disk, directory, runtime.rng)
        # After the journal: a single replica may bootstrap here, and a crash must not leave a bootstrapped
        # directory without a journal.
        clock = None if config.found else runtime.clock
        bootstrap = Bootstrap(directory, config.name, list(config.peers), clock)
        membership_log = MembershipLog(
            journal,
            bootstrap.initial_members,
            None if snapshot is None else (snapshot.index, snapshot.members),
        )
        undo.pop_all()
    admission = Admission(
        directory, bootstrap, membership_log, may_heal=config.heal, lineage=lambda: state_machine.lineage
    )
    return RecoveredState(
        directory, store, journal, bootstrap, admission, boot_history, membership_log, reserves, vote_floor
    )
