"""Begins the log of a new cluster: which cluster it is, which version it has, and who needs a token.

A cluster begins with the newest version that all its founders know, so that nobody has to raise it. The
leader knows it once each of them has reported. That takes a moment: a cluster forms only when all have met.

Invariants:
  1. No client is served before the log has begun: none sees the cluster without its version.
  2. A founder that is connected is waited for, since its machine may be busy. One that has gone again, or
     says nothing for `WAIT_MAX_S`, does not count: if its release is an older one, it says so at its next
     start.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from raftcoord.machine import Machine
from raftcoord.protocol.authorization import Access, SetAccess
from raftcoord.protocol.cluster import BeginCluster, RaiseVersion
from raftcoord.protocol.operation import LeaderOperation
from raftcoord.protocol.requests import Command
from raftcoord.raft.interface import Engine
from raftcoord.server.health.reports import Reports
from raftcoord.server.proposals.batcher import Batcher

WAIT_S: Final = 1.0  # for a founder that is not connected
WAIT_MAX_S: Final = 10.0


class Bootstrapper:
    """What a leader logs before it serves the first client.

    Args:
        operation: the first one in the log of a new cluster.
        wake: asks for a turn.
    """

    def __init__(
        self,
        engine: Engine,
        machine: Machine,
        batcher: Batcher,
        reports: Reports,
        operation: BeginCluster,
        wake: Callable[[], None],
    ) -> None:
        self._engine, self._machine, self._reports = engine, machine, reports
        self._batcher = batcher
        self._operation, self._wake = operation, wake
        self._prepared: list[LeaderOperation[Any]] = []
        self._timer: asyncio.TimerHandle | None = None
        self._waited_s = 0.0
        self._has_timed_out = False
        self.is_waiting = False

    def __repr__(self) -> str:
        return f"<Bootstrapper waiting={self.is_waiting} late={self._has_timed_out}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no founder is waited for."""
        return not self.is_waiting

    @property
    def sets_version(self) -> bool:
        """Whether this term bootstraps a new cluster at a version above 1."""
        return any(isinstance(operation, RaiseVersion) for operation in self._prepared)

    def prepare(self) -> bool:
        """Determine the first operations of this term. False: not known yet, so retry in a later turn."""
        operations = self.operations()
        self._prepared = operations or []
        return operations is not None

    def promote(self) -> None:
        """Propose the operations that `prepare` determined: none, unless the cluster is new."""
        version = max((each.version for each in self._prepared if isinstance(each, RaiseVersion)), default=1)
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
        """Return what a ready leader must log first; None: not known yet, so ask again in later turns."""
        if not self._machine.is_new:
            return []
        version = self._common_version()
        if version is None:
            if self._timer is None:
                self._timer = asyncio.get_running_loop().call_later(WAIT_S, self._on_timer)
            self.is_waiting = True
            return None
        self._stop_waiting()
        if version == 1:
            return [self._operation]
        release = self._machine.release.first_releases[version - 1]
        access = SetAccess(Access.CLOSED_BEYOND_LOOPBACK)
        return [self._operation, RaiseVersion(version, release), access]

    def _common_version(self) -> int | None:
        """Return the newest version that all founders know, or None if that is not known yet."""
        versions = self._member_versions()
        if self._has_timed_out or versions.keys() >= self._engine.status().members().keys():
            return min(versions.values())
        return None

    def _member_versions(self) -> dict[str, int]:
        """Return the newest version that each founder knows, as far as they have said."""
        reports = {
            member_id: report.version for member_id, report in self._reports.all().items() if report.release
        }
        return {**reports, self._engine.status().id: self._machine.release.max_version}

    def _on_timer(self) -> None:
        """Give up founders that have not reported, unless they are connected and may still do it."""
        self._waited_s += WAIT_S
        unreported = {
            peer.id for peer in self._engine.status().peers if peer.connected
        } - self._member_versions().keys()
        self._has_timed_out = not unreported or self._waited_s >= WAIT_MAX_S
        self._timer = None  # the next turn begins another one
        self._wake()

    def _stop_waiting(self) -> None:
        self.is_waiting = self._has_timed_out = False
        self._waited_s = 0.0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
