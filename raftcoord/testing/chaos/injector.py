"""Injects faults into workers, replicas and the network."""

from collections.abc import Callable, Sequence
from typing import Final

from raftcoord.testing.chaos.plan import WORKER_FAULTS
from raftcoord.testing.chaos.program import EventLogger, ProgramHost
from raftcoord.testing.world.active_faults import ActiveFaults, both_directions
from raftcoord.testing.world.hosts import ReplicaHost
from raftcoord.testing.world.scheduler import seeded_rng
from raftcoord.testing.world.world import World

SLOW_NETWORK: Final = 50.0
SLOW_DISK: Final = 100.0
REPLICAS: Final = "replicas"  # the actor's name in the trace


class FaultInjector(ActiveFaults):
    """Injects the faults of one run, and records them in the trace."""

    def __init__(
        self, world: World[ReplicaHost], workers: Sequence[ProgramHost], log_event: EventLogger
    ) -> None:
        super().__init__(world)
        self._world, self._workers, self._log_event = world, workers, log_event
        self._rng = seeded_rng(world.seed, "striking")

    def inject(self, kind: str, worker: ProgramHost, duration_s: float) -> None:
        """Inject a fault now. `worker` is the target if `kind` is in `WORKER_FAULTS`."""
        if kind in WORKER_FAULTS:
            _WORKER_INJECTORS[kind](self, worker, duration_s)
        else:
            _REPLICA_INJECTORS[kind](self, duration_s)

    def _schedule_undo(self, duration_s: float, actor: str, text: str, undo: Callable[[], None]) -> None:
        def end() -> None:
            undo()
            self._log_event(actor, text, True)

        self.until(round(duration_s * 1000), end)

    # Worker faults.

    def _kill(self, worker: ProgramHost, _duration_s: float) -> None:
        if worker.process is not None:
            self._log_event(worker.name, "is killed", True)
            worker.process.kill()

    def _pause(self, worker: ProgramHost, duration_s: float) -> None:
        process = worker.process
        if process is not None and not process.is_paused:
            self._log_event(worker.name, f"pauses for {duration_s:.1f} s", True)
            process.pause()
            self._schedule_undo(duration_s, worker.name, "resumes", process.resume)

    def _isolate(self, worker: ProgramHost, duration_s: float) -> None:
        self._log_event(worker.name, f"is partitioned from the replicas for {duration_s:.1f} s", True)
        directions = both_directions([worker.name], self._world.replicas)
        self.block(directions, round(duration_s * 1000))

    def _restart_all(self, _worker: ProgramHost, _duration_s: float) -> None:
        self._log_event("workers", "are all killed and restarted, as in a deployment", True)
        for worker in self._workers:
            if worker.process is not None:
                worker.process.kill()

    # Replica and network faults.

    def _leader(self) -> ReplicaHost:
        hosts = list(self._world.replicas.values())
        leaders = [host for host in hosts if host.leads]
        return self._rng.choice(leaders or hosts)

    def _crash(self, duration_s: float) -> None:
        host = self._leader()
        self._log_event(REPLICAS, f"leader {host.name} crashes, down for {duration_s:.1f} s", True)
        host.crash(power=False, down_s=duration_s)

    def _power_failure(self, duration_s: float) -> None:
        host = self._leader()
        self._log_event(REPLICAS, f"leader {host.name} loses power for {duration_s:.1f} s", True)
        host.crash(power=True, down_s=duration_s)

    def _all_lose_power(self, duration_s: float) -> None:
        self._log_event(REPLICAS, f"all lose power for {duration_s:.1f} s", True)
        for host in self._world.replicas.values():
            host.crash(power=True, down_s=duration_s * (0.5 + self._rng.random() / 2))

    def _partition_leader(self, duration_s: float) -> None:
        host = self._leader()
        self._log_event(REPLICAS, f"leader {host.name} is partitioned for {duration_s:.1f} s", True)
        others = [name for name in self._world.replicas if name != host.name]
        self.block(both_directions([host.name], others), round(duration_s * 1000))

    def _slow_network(self, duration_s: float) -> None:
        self._log_event("network", f"is {SLOW_NETWORK:.0f} times slower for {duration_s:.1f} s", True)
        hosts = [*self._world.replicas, *(worker.name for worker in self._workers)]
        directions = both_directions(self._world.replicas, hosts)
        self.slow_down(sorted(set(directions)), SLOW_NETWORK, round(duration_s * 1000))

    def _slow_disk(self, duration_s: float) -> None:
        host = self._leader()
        self._log_event(REPLICAS, f"the disk of {host.name} is slow for {duration_s:.1f} s", True)
        self.slow_down_disk(host.disk, SLOW_DISK, round(duration_s * 1000))


_WORKER_INJECTORS: Final[dict[str, Callable[[FaultInjector, ProgramHost, float], None]]] = {
    "kill": FaultInjector._kill,
    "pause": FaultInjector._pause,
    "partition": FaultInjector._isolate,
    "kill_all": FaultInjector._restart_all,
}
_REPLICA_INJECTORS: Final[dict[str, Callable[[FaultInjector, float], None]]] = {
    "leader_crash": FaultInjector._crash,
    "leader_power_loss": FaultInjector._power_failure,
    "cluster_power_loss": FaultInjector._all_lose_power,
    "leader_partition": FaultInjector._partition_leader,
    "slow_network": FaultInjector._slow_network,
    "slow_disk": FaultInjector._slow_disk,
}
