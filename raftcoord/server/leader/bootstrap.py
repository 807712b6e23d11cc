"""Cluster bootstrap: proposes the first log entries, which set the cluster id, version and authentication
mode.

A new cluster starts at the newest version that all initial members support, so it needs no upgrade step. The
leader waits for each member to report its version. The wait is short, because a cluster forms only after all
initial members have connected to each other.

Invariants:
  1. No client is served before the bootstrap entries are proposed, so none sees the cluster without its
     version.
  2. The leader waits for a connected member, whose host may be busy. It ignores a member that has
     disconnected or stays silent for `WAIT_MAX_S`. If that member runs an older release, it reports the
     mismatch at its next start.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final

from raftcoord.machine import Machine
from raftcoord.protocol.authorization import Access, SetAccess
from raftcoord.protocol.cluster import BeginCluster, RaiseVersion
from raftcoord.protocol.operation import LeaderOperation
from raftcoord.protocol.requests import Command
from raftcoord.protocol.versions import INITIAL_VERSION, VERSIONED_BOOTSTRAP_SINCE
from raftcoord.raft.interface import Engine
from raftcoord.server.health.reports import Reports
from raftcoord.server.proposals.batcher import Batcher

WAIT_S: Final = 1.0  # for an initial member that is not connected
WAIT_MAX_S: Final = 10.0


class Bootstrapper:
    """Proposes the bootstrap operations before the leader of a new cluster serves its first client.

    Args:
        operation: returns the first operation in the log of a new cluster.
        wake: requests a turn.
    """

    def __init__(
        self,
        engine: Engine,
        machine: Machine,
        batcher: Batcher,
        reports: Reports,
        operation: Callable[[], BeginCluster],
        wake: Callable[[], None],
    ) -> None:
        self._engine = engine
        self._machine = machine
        self._reports = reports
        self._batcher = batcher
        self._operation, self._wake = operation, wake
        self._prepared: list[LeaderOperation[Any]] = []
        self._timer: asyncio.TimerHandle | None = None
        self._waited_s = 0.0
        self._has_timed_out = False
        self.is_waiting = False

    def __repr__(self) -> str:
        return f"<Bootstrapper waiting={self.is_waiting} timed_out={self._has_timed_out}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether bootstrap is not waiting for any member's report."""
        return not self.is_waiting

    @property
    def sets_version(self) -> bool:
        """Whether this term bootstraps a new cluster above `INITIAL_VERSION`."""
        return any(isinstance(operation, RaiseVersion) for operation in self._prepared)

    def prepare(self) -> bool:
        """Determine the first operations of this term. If that returns False, retry in a later turn."""
        operations = self.operations()
        self._prepared = operations or []
        return operations is not None

    def promote(self) -> None:
        """Propose the operations that `prepare` determined: none, unless the cluster is new."""
        version = max(
            (each.version for each in self._prepared if isinstance(each, RaiseVersion)),
            default=INITIAL_VERSION,
        )
        for operation in self._prepared:
            command = Command(0, 0, 0, operation)
            self._batcher.submit(
                lambda sequence, code, payload: None, command, bounded=False, version=version
            )

    def demote(self) -> None:
        """Leave the bootstrap to the next leader."""
        self._prepared = []
        self._stop_waiting()

    def operations(self) -> list[LeaderOperation[Any]] | None:
        """Return the operations that a ready leader must propose first, or None while reports are missing."""
        if not self._machine.is_new:
            return []
        version = self._common_version()
        if version is None:
            if self._timer is None:
                self._timer = asyncio.get_running_loop().call_later(WAIT_S, self._on_timer)
            self.is_waiting = True
            return None
        self._stop_waiting()
        if version < VERSIONED_BOOTSTRAP_SINCE:
            return [self._operation()]
        release = self._machine.release.first_releases[version - INITIAL_VERSION]
        access = SetAccess(Access.CLOSED_BEYOND_LOOPBACK)
        return [self._operation(), RaiseVersion(version, release), access]

    def _common_version(self) -> int | None:
        """Return the newest version that all initial members support, or None while reports are missing."""
        versions = self._member_versions()
        if self._has_timed_out or versions.keys() >= self._engine.status().members().keys():
            return min(versions.values())
        return None

    def _member_versions(self) -> dict[str, int]:
        """Return the newest supported version of each member that has reported, by member id."""
        reports = {
            member_id: report.version for member_id, report in self._reports.all().items() if report.release
        }
        return {**reports, self._engine.status().id: self._machine.release.max_version}

    def _on_timer(self) -> None:
        """Stop waiting for missing reports, unless a connected member may still send one (invariant 2)."""
        self._waited_s += WAIT_S
        unreported = {
            peer.id for peer in self._engine.status().peers if peer.connected
        } - self._member_versions().keys()
        self._has_timed_out = not unreported or self._waited_s >= WAIT_MAX_S
        self._timer = None  # the next turn starts a new timer
        self._wake()

    def _stop_waiting(self) -> None:
        self.is_waiting = self._has_timed_out = False
        self._waited_s = 0.0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
