"""The hosts of the replicas: a disk that outlives its processes, and one replica process after the other.

Invariants:
  1. At most one process of a replica runs on its host at a time.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from raftcoord.protocol.errors import RequestImpossible
from raftcoord.raft.interface import EngineConfig, NotLeaderError
from raftcoord.runtime import Runtime
from raftcoord.server.config.settings import ServerConfig
from raftcoord.server.replica import ReplicaServer
from raftcoord.server.runner import run_replica
from raftcoord.storage.errors import FatalError
from raftcoord.testing.world.disk import HostDisk, ProcessDisk
from raftcoord.testing.world.faulty_disk import PowerFailure
from raftcoord.testing.world.network import HostNetwork, SimNetwork
from raftcoord.testing.world.process import Process, SimClock
from raftcoord.testing.world.scheduler import Event, Scheduler, seeded_rng
from raftcoord.testing.world.violation import Violation

CLIENT_PORT: Final = 7400
PEER_PORT: Final = 7401
HEAL_PAUSE_S: Final = 0.2
RESTART_S: Final = (0.1, 0.6)  # after a replica stopped by itself


class SimRng:
    """Randomness that the seed decides: a `raftcoord.runtime.Rng`."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng

    def random(self) -> float:
        return self._rng.random()

    def token(self, size_bytes: int) -> bytes:
        return self._rng.randbytes(size_bytes)


class SimServerConfig(ServerConfig, frozen=True, kw_only=True):
    """Settings of a replica, with those of the engine that production leaves alone."""

    trailing_log_bytes: int = 4096
    snapshot_chunk_bytes: int = 1024
    scrub_every_s: float = 0

    @property
    def is_on_loopback(self) -> bool:
        """As if: strangers are let in while there are no tokens."""
        return True

    def engine_config(self) -> EngineConfig:
        return replace(
            super().engine_config(),
            trailing_log_bytes=self.trailing_log_bytes,
            snapshot_chunk_bytes=self.snapshot_chunk_bytes,
            scrub_every_s=self.scrub_every_s,
            heal_pause_s=HEAL_PAUSE_S,
        )


def server_config(name: str, names: Iterable[str], **settings: Any) -> SimServerConfig:
    """Return the settings of the replica on a host of this name.

    Args:
        names: of the hosts on which the cluster begins.
        settings: those that differ from the defaults.
    """
    return SimServerConfig(
        name=name,
        data_dir="/data",
        listen=f"{name}:{CLIENT_PORT}",
        peers={other: f"{other}:{PEER_PORT}" for other in names},
        **settings,
    )


async def _ignore_refusal(work: Coroutine[Any, Any, Any]) -> None:
    with contextlib.suppress(NotLeaderError, RequestImpossible):
        await work


class ReplicaHost:
    """One replica's host. Whoever watches replicas overrides the methods that begin with `on_`.

    Attributes:
        server: the replica that has recovered and serves; None while there is none.
        is_out: its replica is not needed any more: it does not start again.

    Args:
        number: tells the hosts of a world apart; unique among all processes.
        rate: of its clock, 1 being the world's.
        sync_s, snapshot_write_s: what an `fsync` and a write to a snapshot take.
    """

    def __init__(
        self,
        name: str,
        config: SimServerConfig,
        *,
        number: int,
        seed: int,
        scheduler: Scheduler,
        network: SimNetwork,
        rate: float = 1.0,
        sync_s: float = 0.0003,
        snapshot_write_s: float = 0,
    ) -> None:
        self.name, self.config = name, config
        self.process: Process | None = None
        self.server: ReplicaServer | None = None
        self.incarnation = 0
        self.is_retired = False
        self._requests: list[asyncio.Task[Any]] = []  # of operators, who are told when it stops
        self._number, self._seed = number, seed
        self._scheduler, self._network = scheduler, network
        self._rng = seeded_rng(seed, name)
        self.clock = SimClock(scheduler, start_s=1000.0 * number, rate=rate)
        self.disk = HostDisk(seeded_rng(seed, name, "disk"), sync_s=sync_s, snapshot_write_s=snapshot_write_s)
        self._stopping = False
        self._is_losing_power = False
        self._has_power = True
        self._start_event: Event | None = None
        self._start_at = 0.0

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name}#{self.incarnation} {self.process!r}>"

    @property
    def is_up(self) -> bool:
        """Whether a replica process runs here."""
        return self.process is not None

    @property
    def leads(self) -> bool:
        """Whether its replica leads, and serves clients."""
        return self.server is not None and self.server.engine_status().ready

    # For whoever watches.

    def new_server(self, process: Process, runtime: Runtime) -> ReplicaServer:
        """Return the replica that a new process runs."""
        return ReplicaServer(self.config, runtime)

    def new_network(self, process: Process) -> HostNetwork:
        """Return the network as a new process sees it."""
        return HostNetwork(self._network, process, self.name)

    def on_start(self) -> None:
        """A process is about to start."""

    def on_started(self, server: ReplicaServer) -> None:
        """A replica has recovered, and listens."""
        self.server = server

    def on_iteration(self) -> None:
        """The process has run for a moment."""

    def on_stopped(self, error: BaseException | None) -> None:
        """The replica has stopped: it was asked to, or this error is why."""

    # Starting.

    def start(self) -> None:
        """Start the replica from what is on the disk."""
        self._start_event = None
        if self.process is not None or self.is_retired:
            return
        if not self._has_power:
            self._has_power = True
            self._network.power_restored(self.name)
        self._stopping = False
        self.on_start()
        self.process = process = Process(
            self._scheduler,
            name=self.name,
            number=self._number,
            clock=self.clock,
            rng=self._rng,
            after_iteration=self.on_iteration,
        )
        process.on_death.append(self._died)
        process.spawn(self._main(process))

    def _start_after(self, delay_s: float) -> None:
        if self._start_event is not None:
            self._start_event.cancel()
        self._start_at = self._scheduler.now + delay_s
        self._start_event = self._scheduler.after(delay_s, self.start)

    def start_soon(self) -> None:
        """Be started shortly, whatever was planned."""
        if self.process is None:
            self._start_after(RESTART_S[0] * self._rng.random())

    def _make(self, process: Process) -> ReplicaServer:
        self.incarnation += 1
        self.server = None
        runtime = Runtime(
            clock=self.clock,
            rng=SimRng(seeded_rng(self._seed, self.name, self.incarnation)),
            network=self.new_network(process),
            disk=ProcessDisk(self.disk, process),
        )
        return self.new_server(process, runtime)

    async def _main(self, process: Process) -> None:
        self._stop_event = asyncio.Event()
        self._requests.clear()
        try:
            error = await run_replica(partial(self._make, process), self.on_started, self._stop_event)
        except FatalError as refused:
            self._exit(process, refused)
            return
        for task in self._requests:
            task.cancel()
        await asyncio.gather(*self._requests, return_exceptions=True)
        left = [*process.pending_work(), *self.disk.store.open_files]
        if left:
            self._scheduler.fail(Violation("at rest", f"{self.name} has stopped, and has left {left}"))
        self._exit(process, error)

    def _exit(self, process: Process, error: BaseException | None) -> None:
        self.on_stopped(error)
        low_s, high_s = RESTART_S
        self._down_s = low_s + (high_s - low_s) * self._rng.random()
        self._is_losing_power = False
        process.kill()

    def request(self, work: Callable[[ReplicaServer], Coroutine[Any, Any, Any]]) -> None:
        """Have the replica do something for an operator, for as long as it runs."""
        if self.server is not None and self.process is not None:
            self._requests.append(self.process.spawn(_ignore_refusal(work(self.server))))

    # Ending.

    def stop(self) -> None:
        """Ask the replica to stop, as SIGTERM does; it is started again shortly after it did."""
        if self.process is not None and self.server is not None and not self._stopping:
            self._stopping = True
            self.process.loop.call_soon(self._stop_event.set)

    def crash(self, *, power: bool, down_s: float) -> None:
        """Kill the replica, or take the power from its host; it is started again `down_s` later."""
        self._is_losing_power = power
        self._down_s = down_s
        if self.process is not None:
            self.process.kill()
        elif power and self._has_power:
            self._lose_power()
            self._start_after(max(down_s, self._start_at - self._scheduler.now))

    def crash_now(self, *, power: bool, down_s: float) -> None:
        """Crash from inside the process's own code: does not return."""
        self.crash(power=power, down_s=down_s)
        raise PowerFailure

    def _died(self) -> None:
        self.process = self.server = None
        if self._is_losing_power:
            self._lose_power()
        else:
            self.disk.store.kill()
            self._network.process_died(self.name)
        if not self.is_retired:
            self._start_after(self._down_s)

    def lose_disk(self, down_s: float) -> None:
        """Lose all data, and start again with an empty disk."""
        self.crash(power=True, down_s=down_s)
        self.disk.put({})

    def _lose_power(self) -> None:
        self._has_power = False
        self.disk.store.lose_power(self._rng)
        self._network.power_lost(self.name)
