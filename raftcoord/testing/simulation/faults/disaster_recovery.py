"""A cluster is taken for lost, one begins with the data of a survivor, and the lost ones come back.

Invariants of what is checked:
  1. In the end, one cluster serves: whatever order the old and the new replicas started in, and whoever could
     not reach whom meanwhile.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from raftcoord.backup.offline_reader import OfflineReplica, open_offline_replica
from raftcoord.backup.restore import create_data_directory
from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.runtime import Runtime
from raftcoord.storage.data_directory import Excluded
from raftcoord.testing.world.faulty_disk import FaultyDisk
from raftcoord.testing.world.hosts import ReplicaHost, SimRng, server_config
from raftcoord.testing.world.link_rules import Direction
from raftcoord.testing.world.scheduler import seeded_rng
from raftcoord.testing.world.violation import Violation
from raftcoord.testing.world.world import World

SECRET: Final = "the secret of simulated replicas"
BOOTSTRAP_S: Final = 20.0
LOST_S: Final = 1e6  # until somebody brings it back
FAULTS_S: Final = 12.0
SETTLED_S: Final = 30.0  # the longest pause of a replica that seeks others, several times
QUIET_S: Final = 3.0
HEARTBEAT_MS, ELECTION_TIMEOUT_MS, SEGMENT_BYTES = 75, 300, 1 << 16


class _Host(ReplicaHost):
    """A host whose replica stays out once it was told to."""

    def on_stopped(self, error: BaseException | None) -> None:
        """See `ReplicaHost`."""
        self.is_retired = isinstance(error, Excluded)


class RecoveryWorld(World[_Host]):
    """One loss, one recovery, and whoever comes back.

    Args:
        tell: takes (time, who, what) of everything worth reading.
    """

    def __init__(self, seed: int, on_event: Callable[[float, str, Any], None] | None = None) -> None:
        super().__init__(seed)
        self._on_event = on_event
        self._rng = seeded_rng(seed, "recovery")
        names = [f"r{number}" for number in range(1, self._rng.choice([2, 3, 3, 5]) + 1)]
        self.replicas = {name: self._host(name, number, names) for number, name in enumerate(names, start=1)}

    def _host(self, name: str, number: int, names: Sequence[str]) -> _Host:
        config = server_config(
            name,
            names,
            ops_listen="",
            secret=SECRET,
            heartbeat_ms=HEARTBEAT_MS,
            election_timeout_ms=ELECTION_TIMEOUT_MS,
            segment_bytes=SEGMENT_BYTES,
            found=True,
        )
        scheduler, network = self.scheduler, self.network
        return _Host(name, config, number=number, seed=self.seed, scheduler=scheduler, network=network)

    def _trace(self, source: str, what: str) -> None:
        if self._on_event is not None:
            self._on_event(self.scheduler.now, source, what)

    def run(self) -> None:
        """Run it to its end. Raises Violation."""
        rng, scheduler = self._rng, self.scheduler
        for host in self.replicas.values():
            host.start()
        self._wait_until(lambda: len(self._serving()) == 1, BOOTSTRAP_S, "a new cluster serves")
        scheduler.run(scheduler.now + 2 * rng.random())
        for host in self.replicas.values():
            host.crash(power=True, down_s=LOST_S)
        survivor = rng.choice([*self.replicas.values()])
        self._trace(survivor.name, "is recovered, the others are taken for lost")
        survivor.disk.put(recover_directory(survivor, seeded_rng(self.seed, "operator")))
        self._inject_faults(rng)
        scheduler.run(scheduler.now + FAULTS_S)
        self._trace("nemesis", "heal")
        for host in self.replicas.values():
            host.start_soon()
        self._wait_until(lambda: len(self._serving()) == 1, SETTLED_S, "one cluster serves")
        scheduler.run(scheduler.now + SETTLED_S)
        until = scheduler.now + QUIET_S
        while scheduler.now < until:  # and goes on to
            if len(serving := self._serving()) != 1:
                raise Violation("one cluster serves", f"after a recovery, these do: {serving}")
            scheduler.run(scheduler.now + QUIET_S / 10)

    def _inject_faults(self, rng: random.Random) -> None:
        """Bring everybody back at some moment; kill some again, and separate some for a while."""
        after, hosts = self.scheduler.after, [*self.replicas.values()]
        for host in hosts:
            if rng.random() < 0.8:
                after(FAULTS_S / 2 * rng.random(), host.start_soon)
        for _ in range(rng.randrange(4)):
            crash = partial(rng.choice(hosts).crash, power=rng.random() < 0.5, down_s=3 * rng.random())
            after(FAULTS_S * rng.random(), crash)
        for _ in range(rng.randrange(4)):
            some = rng.sample(hosts, rng.randrange(1, len(hosts)))
            others = [host for host in hosts if host not in some]
            between = [(one.name, other.name) for one in some for other in others]
            self._partition([*between, *((there, here) for here, there in between)], rng)

    def _partition(self, directions: list[Direction], rng: random.Random) -> None:
        start_s, end_s = sorted(FAULTS_S * rng.random() for _ in range(2))
        rules = self.network.rules
        self.scheduler.after(start_s, rules.block, directions)
        self.scheduler.after(end_s, rules.unblock, directions)

    def _serving(self) -> list[str]:
        """Return the hosts whose replicas serve clients."""
        running = [host for host in self.replicas.values() if host.server is not None]
        return [host.name for host in running if host.server and host.server.gateway.is_serving]

    def _wait_until(self, condition: Callable[[], bool], limit_s: float, what: str) -> None:
        self.scheduler.run(self.scheduler.now + limit_s, condition)
        if not condition():
            raise Violation("one cluster serves", f"{what}: not within {limit_s:g} s; {self._serving()} do")


def recover_directory(host: ReplicaHost, rng: random.Random) -> dict[str, bytes]:
    """Return the folder of a new cluster with the data of a replica that is down."""
    old, disk = FaultyDisk(), FaultyDisk()
    old.put(host.disk.store.contents())
    runtime = Runtime(disk=disk, rng=SimRng(rng))
    with open_offline_replica(old, host.config.data_dir) as survivor:
        asyncio.run(_bootstrap_from(survivor, runtime, host))
    return disk.contents()


async def _bootstrap_from(survivor: OfflineReplica, runtime: Runtime, host: ReplicaHost) -> None:
    machine = Machine(KINDS)
    if survivor.snapshots.latest is not None:
        machine.restore(survivor.snapshots.read())
    for _, payload in survivor.payloads():
        machine.apply_entry(payload)
    machine.reset_for_restore(10**15)
    term, index = survivor.last
    await create_data_directory(
        runtime=runtime,
        path=host.config.data_dir,
        name=host.name,
        index=index,
        term=term,
        slices=machine.begin_snapshot(),
        segment_bytes=SEGMENT_BYTES,
        predecessor=survivor.cluster,
    )
