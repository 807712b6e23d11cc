"""Broken variants: how damage is told from a torn write, and what a damaged replica still promises."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from broken.registry import patched, variant
from raftcoord.peers import messages as m
from raftcoord.raft.elections import Elections
from raftcoord.raft.replication import Replication
from raftcoord.storage import bad_sectors, data_directory, rejoin, repair
from raftcoord.storage.journal import recovery
from raftcoord.storage.journal.segment import StoredSegment
from raftcoord.storage.vote_floor import VoteFloor
from raftcoord.testing.raft_checks.probe import WatchedMachine


@variant
def damage_taken_for_a_torn_write() -> Iterator[None]:
    """Recovery cuts the last batch whenever it does not verify."""
    with patched(StoredSegment, is_torn=lambda stored, offset: True):
        yield


@variant
def unreadable_sectors_are_zeros() -> Iterator[None]:
    """What a disk cannot read looks like a write that never arrived."""
    with patched(bad_sectors, _FILLER=b"\0"):
        yield


@variant
def given_up_state_stays() -> Iterator[None]:
    """A replica that begins anew applies the log to what it had read from the folder that it gave up."""
    with patched(WatchedMachine, clear=lambda self: None):
        yield


@variant
def promise_forgotten_after_damage() -> Iterator[None]:
    """A replica whose disk was damaged votes and campaigns as if it had never had more than it can read."""
    with patched(VoteFloor, last_entry=(0, 0)):
        yield


@variant
def second_vote_after_damage() -> Iterator[None]:
    """A replica that has lost its vote to a damage votes again in the same term."""

    def broken(promise: Any, journal: Any) -> None:
        if promise.durable_mark is not None and promise.is_repairing:
            promise._store(is_repairing=False)

    with patched(VoteFloor, finish_repair=broken):
        yield


@variant
def torn_write_taken_for_damage() -> Iterator[None]:
    """A write that never arrived as a whole counts as damage: its replica waits for what nobody has."""
    with patched(StoredSegment, is_torn=lambda stored, offset: False):
        yield


@variant
def synced_mark_ignored() -> Iterator[None]:
    """A replica does not notice that its journal ends before what was synced."""
    with patched(recovery._WalReplay, check_tail_not_lost=lambda walk, synced: None):
        yield


@variant
def promise_not_stored() -> Iterator[None]:
    """What a damaged replica had promised is forgotten with its next restart."""

    def broken(promise: Any, *, is_moving: bool) -> None:
        promise.is_repairing = is_moving

    with patched(VoteFloor, _store=broken):
        yield


@variant
def damaged_replica_campaigns() -> Iterator[None]:
    """A damaged replica wants to lead, and asks for votes with the log that it has left."""
    with patched(Elections, _is_promotable=property(lambda elections: elections.is_voter)):
        yield


@variant
def old_identity_moves_first() -> Iterator[None]:
    """A replica that gives up its folder moves the identity before the rest."""

    def broken(disk: Any, path: str) -> Any:
        target = f"{path}/{rejoin.ARCHIVE_DIRECTORY}"
        if disk.exists(f"{path}/giving_up") and not disk.exists(f"{target}/identity"):
            disk.rename(f"{path}/identity", f"{target}/identity")
            disk.sync_directory(path)
        return rejoin.archive_for_rejoin(disk, path)

    with patched(data_directory, archive_for_rejoin=broken):
        yield


@variant
def refused_snapshot_sent_again() -> Iterator[None]:
    """A leader does not care that its snapshot was refused, and sends it again and again."""
    with patched(Replication, take_refused_snapshot_index=lambda replication: 0):
        yield


@variant
def second_damage_lowers_the_promise() -> Iterator[None]:
    """A replica that is damaged again before it has caught up promises only what it has had since."""
    make = VoteFloor.raise_to

    def broken(promise: Any, reached: Any) -> None:
        promise.durable_mark = None
        make(promise, reached)

    with patched(VoteFloor, raise_to=broken):
        yield


@variant
def damaged_headers_taken_for_blank_files() -> Iterator[None]:
    """A file whose first page is damaged counts as one that never had a batch."""
    with patched(repair, _is_blank=lambda disk, path: True):
        yield


@variant
def lost_entries_demanded() -> Iterator[None]:
    """A leader goes on to ask a damaged replica for the entries that it acknowledged, and has lost."""
    make = Replication.__init__

    def broken(self: Any, *arguments: Any, **options: Any) -> None:
        make(self, *arguments, **options)
        self.handlers[m.LOG_REPAIRED] = lambda peer, envelope, body: None

    with patched(Replication, __init__=broken):
        yield
