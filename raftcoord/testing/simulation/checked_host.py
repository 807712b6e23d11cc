"""The hosts of replicas that are judged: what is installed, what is damaged, and what excuses a replica.

Invariants:
  1. A replica that stops by itself although its disk did nothing wrong is a violation. A full disk is nothing
     wrong: the process waits, and its replica starts anew when there is room.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from raftcoord.protocol.versions import Release
from raftcoord.runtime import Runtime
from raftcoord.server.replica import ReplicaServer
from raftcoord.storage.data_directory import Excluded, read_owner
from raftcoord.storage.eligibility import Condition
from raftcoord.testing.raft_checks.probe import EngineView
from raftcoord.testing.simulation.faults.bit_rot import (
    ABANDONED_DIR,
    REJOIN_MARKER_PATH,
    VOTE_FLOOR_PATH,
    Corruption,
)
from raftcoord.testing.simulation.faults.mixed_versions import (
    FIRST_RELEASE,
    RELEASES,
    machine_of,
    refuse_newer_files,
)
from raftcoord.testing.simulation.scenarios.knobs import replica_limits
from raftcoord.testing.simulation.scenarios.scenario import OPS_PORT, Settings
from raftcoord.testing.world.hosts import PEER_PORT, ReplicaHost, SimServerConfig, server_config
from raftcoord.testing.world.network import HostNetwork, SimNetwork
from raftcoord.testing.world.process import Process
from raftcoord.testing.world.scheduler import Scheduler
from raftcoord.testing.world.violation import Violation

SECRET: Final = "the secret of simulated replicas"


def replica_names(settings: Settings) -> list[str]:
    """Return the names of the replicas, which are those of their hosts."""
    return [f"r{number}" for number in range(1, settings.replicas + 1)]


def config_of(name: str, settings: Settings) -> SimServerConfig:
    """Return what a replica of a scenario is configured with."""
    return server_config(
        name,
        replica_names(settings),
        ops_listen=f"{name}:{OPS_PORT}" if settings.has_http else "",
        secret=SECRET,
        heartbeat_ms=settings.heartbeat_ms,
        election_timeout_ms=settings.election_timeout_ms,
        segment_bytes=settings.segment_bytes,
        snapshot_log_bytes=settings.snapshot_log_bytes,
        snapshot_log_entries=settings.snapshot_log_entries,
        trailing_log_bytes=settings.trailing_log_bytes,
        snapshot_chunk_bytes=settings.snapshot_chunk_bytes,
        verify_every_s=settings.verify_every_ms / 1000,
        scrub_every_s=settings.scrub_every_ms / 1000,
        limits=replace(replica_limits(settings.tuning), store_bytes_max=settings.store_bytes_max),
    )


class CheckedHost(ReplicaHost):
    """One replica's host.

    Attributes:
        replica: the name of the replica, which is that of the host unless it takes the place of another one.
        join: the peer addresses of members, if the replica did not begin the cluster.
        peers: the peer addresses that it knows from its configuration, by name; None for those of the
            beginning.
        port: that for its peers.
        heals: with an empty disk, it takes its old place by itself.
        is_new: it has lost its folder, and has not got its old place again yet. Until then it has no say.
        founds_at_once: if it begins a cluster alone, it gives others no time to object.
        replica_id: the id of the replica that ran here last.
        was_told: whether its replica stopped because it was told that it is removed.
        may_not_take_part: its folder is an older copy, in use elsewhere, or that of a second cluster. So its
            replica is refused again and again.
        is_out: its replica was removed, or never let in: it does not start again.

    Args:
        on_server: told of every server before it is started.
        on_serving: told of every server that has recovered and listens; returns what can be seen of it.
        after_iteration: called after every iteration of the replica.
        tell: takes (who, what) of what a reader may want to know.
        on_out: told when the replica has stopped for good.
        cluster_version: returns the version of the cluster, by the log.
    """

    def __init__(
        self,
        name: str,
        *,
        number: int,
        seed: int,
        scheduler: Scheduler,
        network: SimNetwork,
        settings: Settings,
        on_server: Callable[[CheckedHost, ReplicaServer], None],
        on_serving: Callable[[CheckedHost, ReplicaServer], EngineView | None],
        after_iteration: Callable[[CheckedHost], None],
        trace: Callable[[str, object], None],
        on_removed: Callable[[CheckedHost], None],
        cluster_version: Callable[[], int],
    ) -> None:
        rates = settings.replica_rates
        super().__init__(
            name,
            config_of(name, settings),
            number=number,
            seed=seed,
            scheduler=scheduler,
            network=network,
            rate=rates[(number - 1) % len(rates)] if rates else 1.0,
            sync_s=settings.sync_ms / 1000,
            snapshot_write_s=settings.snapshot_write_ms / 1000,
        )
        self.replica, self.join, self.port = name, "", PEER_PORT
        self.peers: dict[str, str] | None = None
        self.replica_id = ""
        self.was_notified_of_removal = self.must_stay_inactive = False
        self.bootstraps_immediately = True
        self.heals, self.is_rejoining = True, False
        self.view: EngineView | None = None
        self.allowed_stop_reason: str | None = None  # why it may stop by itself
        initial_release = RELEASES["first" if number <= settings.of_first_release else "this"]
        self.release = self.running_release = initial_release  # what is installed, and what the process runs
        self.newest_release = initial_release  # that was ever installed here
        self._was_downgraded = False  # to an older release, which the cluster may have left behind
        self._allowed_stop_reason_at_start: str | None = None
        self._full_count_at_start = 0  # the writes for which there had been no room
        self.corruption: Corruption | None = None
        self.self_stop_count = 0
        self._on_server, self._on_serving = on_server, on_serving
        self._cluster_version = cluster_version
        self._after_iteration, self._trace, self._on_removed = after_iteration, trace, on_removed

    @property
    def address(self) -> str:
        """Where its peers reach it."""
        return f"{self.name}:{self.port}"

    def _current_config(self) -> SimServerConfig:
        config = replace(self.config, found=self.bootstraps_immediately, heal="on" if self.heals else "off")
        if self.peers is None and not self.join:
            return config
        peers = {**(self.peers or {}), self.replica: self.address}
        return replace(
            config, name=self.replica, peers=peers, join=self.join, found=config.found and not self.join
        )

    @property
    def is_serving(self) -> bool:
        """Whether its replica has recovered."""
        return self.view is not None

    @property
    def is_corrupt(self) -> bool:
        """Whether something on its disk is damaged, or was, and the replica lacks it still."""
        is_rotten = self.corruption is not None and self.corruption.is_present(self.disk.store)
        return is_rotten or VOTE_FLOOR_PATH in self.disk.store.files

    @property
    def abandoned_replica_id(self) -> str:
        """The id of the replica whose folder was given up here last; empty if there was none."""
        if REJOIN_MARKER_PATH in self.disk.store.files:
            return self.replica_id
        has_any = f"{ABANDONED_DIR}/identity" in self.disk.store.files
        return read_owner(self.disk.store, ABANDONED_DIR).id if has_any else ""

    # What the host tells.

    def on_start(self) -> None:
        """See `ReplicaHost`."""
        self._allowed_stop_reason_at_start = (
            self.allowed_stop_reason
        )  # it may find damage long after the disk was repaired
        self._full_count_at_start = self.disk.store.full_count

    def new_network(self, process: Process) -> HostNetwork:
        """See `ReplicaHost`."""
        knows_tls = self.release is not FIRST_RELEASE
        return HostNetwork(self._network, process, self.name, knows_tls=knows_tls)

    def new_server(self, process: Process, runtime: Runtime) -> ReplicaServer:
        """See `ReplicaHost`."""
        self.view = None
        self.running_release = self.release
        if self.running_release is FIRST_RELEASE:
            self._scheduler.check(refuse_newer_files, self.disk.store.contents(), self._cluster_version())
        server = ReplicaServer(self._current_config(), runtime, machine_of(self.running_release))
        self._on_server(self, server)
        return server

    def on_started(self, server: ReplicaServer) -> None:
        """See `ReplicaHost`."""
        self._allowed_stop_reason_at_start = None
        self.server, self.view = server, self._on_serving(self, server)

    def on_iteration(self) -> None:
        """See `ReplicaHost`."""
        self._after_iteration(self)

    def on_stopped(self, error: BaseException | None) -> None:
        """See `ReplicaHost`. Judges whether the replica had a reason."""
        self._trace(self.name, f"stopped: {error}")
        if self.must_stay_inactive:
            self._trace(self.name, "as it must")
        elif isinstance(error, Excluded) and Condition.REMOVED in error.conditions:
            self.was_notified_of_removal = self.is_retired = True
        elif error is not None:
            self.self_stop_count += 1
            is_outdated = self._was_downgraded and "or newer on this host" in str(error)
            # It cannot give up an older folder while the disk is full, and tries again at its next start.
            was_full = self.disk.store.full_count > self._full_count_at_start
            is_full = was_full and isinstance(error, Excluded) and Condition.ROLLED_BACK in error.conditions
            has_reason = is_outdated or is_full or self.allowed_stop_reason is not None
            if not has_reason and self._allowed_stop_reason_at_start is None:
                violation = Violation("replicas run on", f"{self.name} stopped: {error}")
                violation.__cause__ = error
                self._scheduler.fail(violation)

    # Releases, and ends for good.

    def install(self, release: Release) -> None:
        """Install a release, which the replica runs from its next start on; that is soon."""
        if release is not self.release:
            self._was_downgraded = self._was_downgraded or release.max_version < self.release.max_version
            self.release = release
            self.newest_release = max(
                self.newest_release, release, key=lambda candidate: candidate.max_version
            )
        if release is not self.running_release:
            self.stop()

    def stop(self) -> None:
        """See `ReplicaHost`. A replica that may not take part stops by itself."""
        if self.view is not None:
            super().stop()

    def _died(self) -> None:
        self.view = None
        super()._died()
        if self.is_retired:
            self._on_removed(self)

    def decommission(self) -> None:
        """End the replica for good: it is not needed any more."""
        self.is_retired = True
        if self.process is not None:
            self.process.kill()
        else:
            self._on_removed(self)
