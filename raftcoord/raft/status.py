"""Collects the `EngineStatus` that operators see, from the engine's components. It changes nothing."""

from msgspec import Struct

from raftcoord.members.membership import name_of
from raftcoord.peers.transport import PeerTransport
from raftcoord.raft.compaction import Compaction
from raftcoord.raft.configuration import Configuration
from raftcoord.raft.elections import Elections
from raftcoord.raft.fork_keeper import ForkKeeper
from raftcoord.raft.interface import EngineStatus
from raftcoord.raft.leadership import Leadership
from raftcoord.raft.pysyncobj_adapter import RaftCore
from raftcoord.raft.scrubber import Scrubber
from raftcoord.raft.startup import RecoveredState
from raftcoord.runtime.histogram import Histogram


class StatusSources(Struct, frozen=True, kw_only=True):
    """The components of an engine that has recovered its data directory."""

    name: str
    recovered: RecoveredState
    core: RaftCore
    elections: Elections
    leadership: Leadership
    configuration: Configuration
    transport: PeerTransport
    compaction: Compaction
    scrubber: Scrubber
    fork_keeper: ForkKeeper
    sync_s: Histogram

    def read(self, leader_hint: str | None) -> EngineStatus:
        """Return the current status. `leader_hint` is the leader's client address, if it is known."""
        core, recovered, configuration = self.core, self.recovered, self.configuration
        journal, bootstrap, membership = (
            recovered.journal,
            recovered.bootstrap,
            recovered.membership_log.latest,
        )
        own = membership.find(recovered.directory.id)
        leader = core.leader if self.elections.leader_is_alive() else None
        return EngineStatus(
            name=self.name,
            id=recovered.directory.id,
            identity=recovered.directory.identity,
            address=configuration.address_book.own_address,
            standing=None if own is None else own.standing,
            role=core.role,
            term=core.term,
            leader=None if leader is None else name_of(leader),
            leader_client_address=None if leader is None else leader_hint,
            ready=self.leadership.ready_term != 0,
            formed=bootstrap.is_bootstrapped,
            first_index=journal.first_index,
            last_index=journal.last_index,
            commit_index=journal.commit_index,
            applied_index=journal.applied_index,
            snapshot_index=self.compaction.snapshot_index,
            log_bytes=journal.log_bytes,
            behind=self.elections.lag_entries,
            peers=configuration.peer_statuses(is_leader=core.is_leader),
            expected=tuple((each.name, each.peer_address) for each in membership.expected),
            missing=tuple(configuration.waiting_for(has_leader=leader is not None)),
            manual_bootstrap=bootstrap.is_manual,
            founded=tuple(sorted(bootstrap.stored_identities)) if bootstrap.has_bootstrapped else (),
            founders=dict(bootstrap.stored_identities),
            disk_checked_ago_s=self.scrubber.last_scrub_age_s,
            unrepaired=self.scrubber.unrepaired,
            forked_copy_error=self.fork_keeper.error,
            has_lost_log_end=recovered.has_lost_log_end,
            counters=self._counters(),
            sync_s=self.sync_s,
        )

    def _counters(self) -> dict[str, float]:
        return {
            "syncs": self.sync_s.count,
            "sync_seconds": self.sync_s.total,
            "read_rounds": self.leadership.reads.started_count,
            "pre_votes_started": self.elections.pre_votes_started,
            "peers_refused": self.transport.refused_count,
            "disk_checks": self.scrubber.rounds,
            "disk_damages": self.scrubber.corruptions,
            "snapshots_written": self.compaction.snapshots_written,
            "snapshot_seconds": self.compaction.snapshot_total_s,
        }
