"""What this replica does for the whole cluster: it reports, compares its state and its disk, and raises the
version."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from raftcoord.machine import Machine
from raftcoord.protocol.cluster import NoteBackup
from raftcoord.protocol.errors import RequestImpossible
from raftcoord.protocol.operation import Duration
from raftcoord.raft.interface import Engine
from raftcoord.runtime import Clock, at_work
from raftcoord.server.admin.dispatch import Ask
from raftcoord.server.admin.upgrade import Upgrades
from raftcoord.server.health.fsync_latency import FsyncLatency
from raftcoord.server.health.reports import Reports
from raftcoord.server.health.state_hash import StateHasher
from raftcoord.server.leader.corruption_check import CorruptionChecker
from raftcoord.server.leader.slow_disk_transfer import SlowLeader
from raftcoord.server.metrics import Metrics
from raftcoord.server.proposals.internal_proposer import InternalProposer

LOOK_AT_DISK_EVERY_S: Final = 2.0


class ClusterCare:
    """The parts that are about all replicas, and about no client.

    Args:
        verify_every_s: how often replicas compare their states; 0: only when an operator asks for it.
        differs: see `StateHasher`.

    Attributes:
        requests: what operators can ask for, by name.
        compare, restored: see `StateHasher`.
    """

    def __init__(
        self,
        *,
        engine: Engine,
        machine: Machine,
        leader_log: InternalProposer,
        clock: Clock,
        metrics: Metrics,
        verify_every_s: float,
        differs: Callable[[int], None],
    ) -> None:
        self._engine, self._machine, self._leader_log, self._clock = engine, machine, leader_log, clock
        self.reports = reports = Reports(engine)
        self._pace, self._slow_leader = FsyncLatency(), SlowLeader(engine, reports)
        self._look_at_disk_at = 0.0
        self._self_check = StateHasher(machine=machine, reports=reports, metrics=metrics, differs=differs)
        self.compare, self.restored = self._self_check.handle, self._self_check.restored
        self._verifier = CorruptionChecker(
            engine=engine,
            leader_log=leader_log,
            reports=reports,
            clock=clock,
            metrics=metrics,
            store_bytes=lambda: machine.store_bytes,
            every_s=verify_every_s,
        )
        upgrades = Upgrades(engine=engine, machine=machine, leader_log=leader_log, reports=reports)
        self.requests: Mapping[str, Ask] = {
            "upgrade": upgrades.upgrade,
            "verify": self._verifier.verify,
            "backup_taken": self._note_backup,
        }

    def __repr__(self) -> str:
        return f"<ClusterCare {self._self_check!r} {self._verifier!r}>"

    async def _note_backup(self, ago_ms: Duration) -> None:
        """Note that somebody has taken a backup, which is good."""
        if self._machine.version < NoteBackup.since:
            raise RequestImpossible("the cluster needs version 2: run `raftcoord upgrade`")
        await self._leader_log.apply(NoteBackup(ago_ms))

    def at_work(self) -> list[object]:
        """Return the parts that are not at rest."""
        return at_work(self._self_check, self._verifier, self._slow_leader)

    def begin(self) -> None:
        """The engine has started."""
        release = self._machine.release
        self.reports.update(release=release.name, version=release.newest, run=self._machine.run)

    def look(self) -> None:
        """Report whether this replica still applies its log, and its disk's pace; one of the chores."""
        if self._engine.is_behind != self.reports.own.behind:
            self.reports.update(behind=self._engine.is_behind)
        now = self._clock.now()
        if now >= self._look_at_disk_at:
            self._look_at_disk_at = now + LOOK_AT_DISK_EVERY_S
            self._look_at_disk(now)

    def _look_at_disk(self, now: float) -> None:
        self._pace.look(now, self._engine.status().sync_s)
        if self._pace.sync_ms != self.reports.own.sync_ms:
            self.reports.update(sync_ms=self._pace.sync_ms)
        self._slow_leader.look(now)

    def lead(self) -> None:
        """This replica is a ready leader."""
        self._verifier.lead()
        self._slow_leader.lead(self._clock.now())

    def stop_leading(self) -> None:
        """Another replica leads, or none."""
        self._verifier.stop_leading()
        self._slow_leader.stop_leading()

    async def stop(self) -> None:
        """End all work that is under way."""
        await self._slow_leader.stop()
        await self._verifier.stop()
        await self._self_check.stop()
