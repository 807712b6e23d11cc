"""Planted bugs in corruption handling: telling it from a torn write, repair and the vote floor."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

from raftcoord.peers import messages as m
from raftcoord.raft.elections import Elections
from raftcoord.raft.replication import Replication
from raftcoord.storage import bad_sectors, data_directory, eligibility, rejoin, repair
from raftcoord.storage.journal import recovery
from raftcoord.storage.journal.segment import StoredSegment
from raftcoord.testing.raft_checks.probe import WatchedMachine
from tests.simulation.broken.registry import patched, variant


@variant
def corruption_treated_as_torn_write() -> Iterator[None]:
    """Recovery truncates the last batch whenever it fails verification."""
    with patched(StoredSegment, is_torn=lambda stored, offset: True):
        yield


@variant
def unreadable_sectors_are_zeros() -> Iterator[None]:
    """Unreadable sectors look like a write that never reached the disk."""
    with patched(bad_sectors, _FILLER=b"\0"):
        yield


@variant
def rejoin_keeps_old_state() -> Iterator[None]:
    """A rejoining replica applies the log on top of the state from its abandoned data directory."""
    with patched(WatchedMachine, clear=lambda self: None):
        yield


@variant
def vote_floor_ignored_after_corruption() -> Iterator[None]:
    """After corruption, a replica votes and campaigns as if its log had never been longer."""
    make = Elections.__init__

    def broken(self: Any, *arguments: Any, **parts: Any) -> None:
        make(self, *arguments, **parts)
        self._vote_floor = SimpleNamespace(last_entry=(0, 0))

    with patched(Elections, __init__=broken):
        yield


@variant
def second_vote_after_corruption() -> Iterator[None]:
    """A replica that lost its vote to corruption votes again in the same term."""

    with patched(repair, _UNKNOWN_VOTE=None):
        yield


@variant
def torn_write_treated_as_corruption() -> Iterator[None]:
    """A torn write is treated as corruption, so the replica waits for entries that no peer has."""
    with patched(StoredSegment, is_torn=lambda stored, offset: False):
        yield


@variant
def synced_mark_ignored() -> Iterator[None]:
    """A replica does not notice that its journal ends before the synced mark."""
    with patched(recovery._WalReplay, check_tail_not_lost=lambda replay: None):
        yield


@variant
def unproven_log_end_stops_replica() -> Iterator[None]:
    """A replica that cannot repair its log waits for an operator instead of rejoining."""
    policy = tuple(row for row in eligibility.POLICY if row[1] is not eligibility.Action.REJOIN)
    with patched(eligibility, POLICY=policy):
        yield


@variant
def corrupt_replica_campaigns() -> Iterator[None]:
    """A corrupt replica campaigns with what remains of its log."""
    with patched(Elections, _is_promotable=property(lambda elections: elections.is_voter)):
        yield


@variant
def old_identity_moves_first() -> Iterator[None]:
    """A replica that archives its data directory moves the identity file first, and takes that as the end."""

    def broken(disk: Any, path: str) -> Any:
        target = f"{path}/{rejoin.ARCHIVE_DIRECTORY}"
        if disk.exists(f"{path}/giving_up") and not disk.exists(f"{target}/identity"):
            disk.rename(f"{path}/identity", f"{target}/identity")
            disk.sync_directory(path)
        has_marker = disk.exists(f"{path}/giving_up")
        return tuple(rejoin.read_fields(disk, f"{path}/giving_up")["join"]) if has_marker else None

    with patched(data_directory, archive_for_rejoin=broken):
        yield


@variant
def rejected_snapshot_resent() -> Iterator[None]:
    """The leader keeps resending a snapshot that the follower has rejected."""
    with patched(Replication, take_refused_snapshot_index=lambda replication: 0):
        yield


@variant
def match_index_kept_after_repair() -> Iterator[None]:
    """The leader assumes that a repaired replica still has the acknowledged entries that it lost."""
    make = Replication.__init__

    def broken(self: Any, *arguments: Any, **options: Any) -> None:
        make(self, *arguments, **options)
        self.handlers[m.LOG_REPAIRED] = lambda peer, envelope, body: None

    with patched(Replication, __init__=broken):
        yield
