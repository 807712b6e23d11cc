"""Samples this replica's lag, fsync latency and commit latency, and updates its report to the leader."""

from typing import Final

from raftcoord.machine import Machine
from raftcoord.raft.interface import Engine, Role
from raftcoord.runtime import Clock
from raftcoord.runtime.histogram import Histogram
from raftcoord.server.health.commit_latency import CommitLatency
from raftcoord.server.health.fsync_latency import FsyncLatency
from raftcoord.server.health.reports import Reports

DISK_SAMPLE_EVERY_S: Final = 2.0


class HealthMonitor:
    """Samples the health of this replica, whatever its role, and publishes changes in its report.

    Args:
        commits: the histogram of this replica's commit latencies.
    """

    def __init__(
        self,
        *,
        engine: Engine,
        machine: Machine,
        reports: Reports,
        clock: Clock,
        commits: Histogram,
        election_timeout_ms: int,
    ) -> None:
        self._engine = engine
        self._machine = machine
        self._reports = reports
        self._clock = clock
        self._fsync_latency = FsyncLatency()
        self._next_disk_sample_at = 0.0
        self._commits = commits
        # A WAN cluster raises the election timeout above its round trip time, so the ceiling suits it too.
        self.commit_latency = CommitLatency(ceiling_s=election_timeout_ms / 2000)
        self._term, self._in_sync_at = 0, clock.now()

    def __repr__(self) -> str:
        return f"<HealthMonitor {self._fsync_latency!r}>"

    def start(self) -> None:
        """Publish the first report. The engine must have started."""
        release = self._machine.release
        self._reports.update(release=release.name, version=release.max_version, run=self._machine.run_id)

    def poll(self) -> bool:
        """Update the report. Return whether this call sampled the fsync latency."""
        if self._engine.is_behind != self._reports.own.behind:
            self._reports.update(behind=self._engine.is_behind)
        now = self._clock.now()
        if self._engine.has_leader_contact and not self._reports.own.behind:
            self._in_sync_at = now
        if now < self._next_disk_sample_at:
            return False
        self._next_disk_sample_at = now + DISK_SAMPLE_EVERY_S
        status = self._engine.status()
        if status.term != self._term:
            self._term, self._in_sync_at = status.term, now
        self.commit_latency.sample(now, self._commits, is_leader=status.role is Role.LEADER)
        self._fsync_latency.sample(now, status.sync_s)
        if self._fsync_latency.sync_ms != self._reports.own.sync_ms:
            self._reports.update(sync_ms=self._fsync_latency.sync_ms)
        return True

    def out_of_sync_s(self, term: int) -> float:
        """Return for how long in this term the replica has been lagging or has not heard from a leader."""
        if term != self._term or (self._engine.has_leader_contact and not self._engine.is_behind):
            return 0.0
        return self._clock.now() - self._in_sync_at
