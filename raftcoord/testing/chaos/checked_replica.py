"""Replicas with safety checks, so that a bug in raftcoord is not blamed on the application under test.

These are the checks of raftcoord's own simulation that need no model of the objects.
"""

from typing import Any

from raftcoord.machine import Machine
from raftcoord.runtime import Runtime
from raftcoord.server.replica import ReplicaServer
from raftcoord.testing.raft_checks.coverage_marks import CoverageMarks
from raftcoord.testing.raft_checks.probe import (
    EngineView,
    keep_terms_consecutive,
    watch_clients,
    watch_engine,
    watch_machine,
)
from raftcoord.testing.raft_checks.read_index import QuorumConfirmations
from raftcoord.testing.raft_checks.safety import RaftChecks
from raftcoord.testing.world.hosts import ReplicaHost
from raftcoord.testing.world.process import Process
from raftcoord.testing.world.violation import Violation


class CheckedReplica(ReplicaHost):
    """A replica host that checks Raft safety, and treats an exit with an error as a violation.

    Attributes:
        checks: the cluster-wide checker; must be set before the first replica starts.
    """

    checks: RaftChecks
    _view: EngineView | None = None

    def new_server(self, process: Process, runtime: Runtime) -> ReplicaServer:
        self._view = None
        server = super().new_server(process, runtime)
        self._watched = watch_machine(server, self.name, self)
        self._confirmations = QuorumConfirmations(self.name, len(self.config.peers))
        watch_clients(server, self._confirmations, self._scheduler.check)
        return server

    def on_started(self, server: ReplicaServer) -> None:
        super().on_started(server)
        self._view = watch_engine(
            server,
            self._watched,
            self.incarnation,
            self.checks,
            self._confirmations,
            self._scheduler.check,
            lambda sender, receiver, envelope: None,
            CoverageMarks(),
        )
        # Large terms lengthen peer messages, which would change the timing of users' recorded seeds.
        keep_terms_consecutive(self._view, self.checks)

    def on_iteration(self) -> None:
        view = self._view
        if view is not None and view.has_changed() and not view.has_failed:
            self._scheduler.check(self.checks.check_replica, view)

    def on_stopped(self, error: BaseException | None) -> None:
        if error is not None:
            self._scheduler.fail(
                Violation("no needless stop", f"{self.name} stopped unexpectedly: {error!r}")
            )

    # The `Observer` protocol of `probe.py`.

    def on_applied(self, name: str, index: int, payload: bytes, applied: Any, machine: Machine) -> None:
        """Check that the applied entry is durable on a quorum."""
        if self._view is not None:
            self._scheduler.check(self.checks.on_apply, self._view, index)

    def on_restored(self, name: str, index: int, machine: Machine) -> None:
        """Do nothing: checking a restore needs a model of the objects."""

    def on_snapshot(self, name: str, index: int, machine: Machine) -> None:
        """Do nothing: checking a snapshot needs a model of the objects."""
