"""Keeps this replica's report to the leader up to date: its release, apply lag and fsync latency."""

from __future__ import annotations

from typing import Final

from raftcoord.machine import Machine
from raftcoord.raft.interface import Engine
from raftcoord.runtime import Clock
from raftcoord.server.health.fsync_latency import FsyncLatency
from raftcoord.server.health.reports import Reports

DISK_SAMPLE_EVERY_S: Final = 2.0


class HealthMonitor:
    """Samples the health of this replica, whatever its role, and publishes changes in its report."""

    def __init__(self, *, engine: Engine, machine: Machine, reports: Reports, clock: Clock) -> None:
        self._engine = engine
        self._machine = machine
        self._reports = reports
        self._clock = clock
        self._fsync_latency = FsyncLatency()
        self._next_disk_sample_at = 0.0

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
        if now < self._next_disk_sample_at:
            return False
        self._next_disk_sample_at = now + DISK_SAMPLE_EVERY_S
        self._fsync_latency.sample(now, self._engine.status().sync_s)
        if self._fsync_latency.sync_ms != self._reports.own.sync_ms:
            self._reports.update(sync_ms=self._fsync_latency.sync_ms)
        return True
