"""Crash recovery: opens a replica's data directory and loads its contents in dependency order.

    directory (lock, identity) -> snapshot and state machine -> journal and hard state -> membership

Invariants:
  1. If any part of the directory is rejected, the state machine is cleared. The next attempt may find a
     different snapshot, or none.
"""

import logging
from contextlib import ExitStack
from typing import Final

import msgspec

from raftcoord.members.address_book import AddressBook
from raftcoord.members.admission import Admission
from raftcoord.members.bootstrap import Bootstrap
from raftcoord.members.diagnosis import diagnose_corruption
from raftcoord.members.eligibility_actions import apply_policy
from raftcoord.members.membership import Contact
from raftcoord.members.membership_log import MembershipLog
from raftcoord.peers.handshake import Handshake
from raftcoord.peers.split_brain_guard import check_join_target
from raftcoord.raft.interface import EngineConfig, StateMachine
from raftcoord.raft.lost_tail import continue_without_tail
from raftcoord.runtime import Disk, Runtime
from raftcoord.runtime.tls import Certificate
from raftcoord.storage.boot_history import BootHistory
from raftcoord.storage.data_directory import DataDirectory, MetadataFileDamaged, RestartRequired
from raftcoord.storage.eligibility import Action
from raftcoord.storage.errors import DataDirectoryDamaged, FatalError, journal_damaged, journal_failed
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.journal.owner_tag import find_foreign_segment, tagged_salt
from raftcoord.storage.journal.synced_mark import SyncedMark
from raftcoord.storage.repair import enforce_floor_term
from raftcoord.storage.snapshot.store import SnapshotMeta, SnapshotStore
from raftcoord.storage.space_reserve import ReservedDisk, Reserves
from raftcoord.storage.vote_floor import VoteFloor

_OPEN_ATTEMPTS: Final = 5  # a rejoin takes two, and each further corrupt file can add one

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
    has_lost_log_end: bool = False


def recover(config: EngineConfig, runtime: Runtime, state_machine: StateMachine) -> RecoveredState:
    """Open the data directory and restore the state machine from the latest snapshot.

    On corruption, apply the policy in `eligibility.py`, such as repair or rejoin, and try again.

    Raises:
        FatalError: the directory is unusable. No file is left open.
    """
    if config.name not in config.peers:
        raise FatalError(f"replica {config.name!r} is not in `peers`, which lists {sorted(config.peers)}")
    for _ in range(_OPEN_ATTEMPTS):
        if (recovered := _open_or_mark_for_rejoin(config, runtime, state_machine)) is not None:
            return recovered
    raise FatalError(
        f"data directory {config.data_dir} is still corrupt after its files were archived for a rejoin: "
        "check the disk, or start the replica with an empty data directory"
    )


def _open_or_mark_for_rejoin(
    config: EngineConfig, runtime: Runtime, state_machine: StateMachine
) -> RecoveredState | None:
    """Return None if the replica must rejoin. The next open then archives the old files."""
    reserves = Reserves(
        disk=runtime.disk, clock=runtime.clock, data_dir=config.data_dir, segment_bytes=config.segment_bytes
    )
    disk = ReservedDisk(runtime.disk, reserves.journal)
    with ExitStack() as opened:
        outcome: FatalError | None = None
        directory: DataDirectory | None = None
        has_lost_log_end = False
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
                recovered = _load_state(config, runtime, state_machine, directory, reserves, has_lost_log_end)
                opened.pop_all()
                return msgspec.structs.replace(recovered, has_lost_log_end=has_lost_log_end)
            except DataDirectoryDamaged as corruption:
                diagnosis = diagnose_corruption(
                    disk,
                    config.data_dir,
                    corruption,
                    own=own_contact(config, "", disk),
                    configured=(*config.peers.values(), *config.join),
                    may_heal=config.heal,
                )
                outcome = apply_policy(diagnosis, disk)
                if outcome is not None and not isinstance(outcome, RestartRequired):
                    corruption.args = (f"{corruption}. {outcome}",)
                    corruption.__cause__ = outcome.__cause__ or corruption.__cause__
                    raise
                has_lost_log_end |= diagnosis.action is Action.ACCEPT_LOSS
                logger.warning("damage_found error=%s", corruption)
    return None


def own_contact(config: EngineConfig, identity: str, disk: Disk) -> Contact:
    """Return the contact details that this replica advertises."""
    address, data_dir = config.peers[config.name], disk.place(config.data_dir)
    return Contact(config.name, identity, address, config.client_address, data_dir)


def make_handshake(
    config: EngineConfig, runtime: Runtime, recovered: RecoveredState, address_book: AddressBook
) -> Handshake:
    """Return the handshake with which the recovered replica introduces itself to its peers."""
    return Handshake(
        name=config.name,
        identity=recovered.directory.identity,
        client_address=config.client_address,
        secret=config.secret,
        secret_old=config.secret_old,
        certificate=Certificate(config.tls, runtime.clock),
        bootstrap=recovered.bootstrap,
        admission=recovered.admission,
        membership_log=recovered.membership_log,
        boot_history=recovered.boot_history,
        rng=runtime.rng,
        address_book=address_book,
    )


async def check_join(
    config: EngineConfig,
    runtime: Runtime,
    recovered: RecoveredState,
    address_book: AddressBook,
    handshake: Handshake,
) -> None:
    """Raise FatalError if this replica would serve beside the cluster that its `join` setting names."""
    if recovered.vote_floor.durable_mark is None:  # a repaired log may predate the other members
        await check_join_target(
            config.join,
            bootstrap=recovered.bootstrap,
            admission=recovered.admission,
            membership_log=recovered.membership_log,
            address_book=address_book,
            handshake=handshake,
            network=runtime.network,
        )


def _load_state(
    config: EngineConfig,
    runtime: Runtime,
    state_machine: StateMachine,
    directory: DataDirectory,
    reserves: Reserves,
    has_lost_log_end: bool,
) -> RecoveredState:
    """Load the directory's contents. On FatalError, close them and clear the state machine."""
    disk = ReservedDisk(runtime.disk, reserves.journal)
    with ExitStack() as undo:
        undo.callback(state_machine.clear)
        _check_log_is_own(disk, directory)
        vote_floor = VoteFloor(disk, directory.path)
        store = SnapshotStore.open(
            disk=ReservedDisk(runtime.disk, reserves.snapshot),
            directory=directory.snapshot_directory,
            restore=state_machine.restore,
        )
        salt = tagged_salt(directory.identity, runtime.rng.token(16))
        if has_lost_log_end:
            continue_without_tail(
                directory, store, state_machine, segment_bytes=config.segment_bytes, salt=salt
            )
        snapshot = store.latest
        journal = _open_journal(config, disk, directory, snapshot, vote_floor, salt)
        undo.callback(journal.close)
        boot_history = BootHistory(disk, directory, runtime.rng)
        # After the journal: a single replica may bootstrap here, and a crash must not leave a bootstrapped
        # directory without a journal.
        clock = None if config.found else runtime.clock
        bootstrap = Bootstrap(
            directory, config.name, list(config.peers), clock, is_manual=config.manual_bootstrap
        )
        membership_log = MembershipLog(
            journal,
            bootstrap.initial_members,
            None if snapshot is None else (snapshot.index, snapshot.members),
        )
        undo.pop_all()
    admission = Admission(
        directory,
        bootstrap,
        membership_log,
        may_heal=config.heal,
        lineage=lambda: state_machine.lineage,
        client_address=config.client_address,
    )
    return RecoveredState(
        directory, store, journal, bootstrap, admission, boot_history, membership_log, reserves, vote_floor
    )


def _check_log_is_own(disk: Disk, directory: DataDirectory) -> None:
    """Refuse a log that says nothing about this identity's promises. It cannot be repaired either."""
    # r1 bootstraps alone, adds r2 and r3, and rejoins. If its first identity file came back beside the new,
    # empty log, r1 would be the only voter again and elect itself.
    try:
        foreign = find_foreign_segment(disk, directory.journal_directory, directory.identity)
    except OSError as error:
        raise journal_failed("recovering from", directory.journal_directory, error) from error
    if foreign is not None:
        raise MetadataFileDamaged(directory.path, foreign, "the file belongs to another replica identity")


def _open_journal(
    config: EngineConfig,
    disk: Disk,
    directory: DataDirectory,
    snapshot: SnapshotMeta | None,
    vote_floor: VoteFloor,
    salt: bytes,
) -> Journal:
    """Open the journal, check it against the synced mark, and bring the mark up to date."""
    if vote_floor.is_repairing:
        raise journal_damaged(directory.journal_directory, "a log repair was interrupted")
    # A bootstrapped replica must have a journal and its mark. Starting without them would forget its hard
    # state and its acknowledged entries.
    is_bootstrapped = directory.members is not None
    mark = SyncedMark(disk, directory.path)
    with ExitStack() as undo:
        try:
            journal = Journal.open(
                disk=disk,
                directory=directory.journal_directory,
                segment_bytes=config.segment_bytes,
                snapshot=None if snapshot is None else (snapshot.index, snapshot.term),
                salt=salt,
                must_exist=is_bootstrapped,
                floor=vote_floor.last_entry,
                synced=mark.read(is_required=is_bootstrapped and directory.owner.has_mark),
            )
            undo.callback(journal.close)
            enforce_floor_term(journal, vote_floor, directory.journal_directory)
            mark.write(journal.synced)
        except OSError as error:
            raise journal_failed("using", mark.path, error) from error
        directory.record_mark_exists()
        undo.pop_all()
    return journal
