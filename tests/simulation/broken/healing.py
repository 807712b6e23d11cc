"""Planted bugs in corruption handling: telling it from a torn write, repair and the vote floor."""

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
    """Recovery truncates the last batch whenever it fails verification."""
    with patched(StoredSegment, is_torn=lambda stored, offset: True):
        yield


@variant
def unreadable_sectors_are_zeros() -> Iterator[None]:
    """Unreadable sectors look like a write that never reached the disk."""
    with patched(bad_sectors, _FILLER=b"\0"):
        yield


@variant
def given_up_state_stays() -> Iterator[None]:
    """A rejoining replica applies the log on top of the state from its abandoned data directory."""
    with patched(WatchedMachine, clear=lambda self: None):
        yield


@variant
def promise_forgotten_after_damage() -> Iterator[None]:
    """After corruption, a replica votes and campaigns as if its log had never been longer."""
    with patched(VoteFloor, last_entry=(0, 0)):
        yield


@variant
def second_vote_after_damage() -> Iterator[None]:
    """A replica that lost its vote to corruption votes again in the same term."""

    with patched(repair, _UNKNOWN_VOTE=None):
        yield


@variant
def torn_write_taken_for_damage() -> Iterator[None]:
    """A torn write is treated as corruption, so the replica waits for entries that no peer has."""
    with patched(StoredSegment, is_torn=lambda stored, offset: False):
        yield


@variant
def synced_mark_ignored() -> Iterator[None]:
    """A replica does not notice that its journal ends before the synced mark."""
    with patched(recovery._WalReplay, check_tail_not_lost=lambda replay: None):
        yield


@variant
def promise_not_stored() -> Iterator[None]:
    """The vote floor is lost at the next restart."""

    def broken(vote_floor: Any, *, is_repairing: bool) -> None:
        vote_floor.is_repairing = is_repairing

    with patched(VoteFloor, _store=broken):
        yield


@variant
def damaged_replica_campaigns() -> Iterator[None]:
    """A corrupt replica campaigns with what remains of its log."""
    with patched(Elections, _is_promotable=property(lambda elections: elections.is_voter)):
        yield


@variant
def old_identity_moves_first() -> Iterator[None]:
    """A replica that archives its data directory moves the identity file before the other files."""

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
    """The leader keeps resending a snapshot that the follower has rejected."""
    with patched(Replication, take_refused_snapshot_index=lambda replication: 0):
        yield


@variant
def second_damage_lowers_the_promise() -> Iterator[None]:
    """A second corruption before the replica has caught up lowers its vote floor."""
    make = VoteFloor.raise_to

    def broken(vote_floor: Any, durable_mark: Any) -> None:
        vote_floor.durable_mark = None
        make(vote_floor, durable_mark)

    with patched(VoteFloor, raise_to=broken):
        yield


@variant
def damaged_headers_taken_for_blank_files() -> Iterator[None]:
    """A segment with a corrupt first page is treated as one that never held a batch."""
    with patched(repair, _is_blank=lambda disk, path: True):
        yield


@variant
def lost_entries_demanded() -> Iterator[None]:
    """The leader assumes that a repaired replica still has the acknowledged entries that it lost."""
    make = Replication.__init__

    def broken(self: Any, *arguments: Any, **options: Any) -> None:
        make(self, *arguments, **options)
        self.handlers[m.LOG_REPAIRED] = lambda peer, envelope, body: None

    with patched(Replication, __init__=broken):
        yield
