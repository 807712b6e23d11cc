"""Disaster recovery simulation: a cluster is recovered from one survivor, then the lost replicas return.

In some runs the same data is restored twice, and the replicas that return belong to the first restore.
In some, the survivor's disk is damaged, which `recover` must report if it costs an entry.
In all, `recover` must also make the best of damaged copies of every disk (`checks/log_join.py`).

Checked invariants:
  1. Exactly one cluster eventually serves, whatever the order in which the old and new replicas start and
     whatever partitions occur.
  2. No lock has two holders, in runs in which the old replicas can always reach the new cluster.
"""

import asyncio
import random
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from raftcoord.backup.offline_reader import OfflineReplica, open_offline_replica
from raftcoord.backup.restore import create_data_directory
from raftcoord.machine import Machine
from raftcoord.members.membership import add_member
from raftcoord.objects.kinds import KINDS
from raftcoord.runtime import Runtime
from raftcoord.server.replica import ReplicaServer
from raftcoord.storage.data_directory import Excluded
from raftcoord.testing.world.faulty_disk import FaultyDisk
from raftcoord.testing.world.hosts import PEER_PORT, ReplicaHost, SimRng, server_config
from raftcoord.testing.world.link_rules import Direction, LinkSpeed
from raftcoord.testing.world.scheduler import seeded_rng
from raftcoord.testing.world.violation import Violation
from raftcoord.testing.world.world import World
from simulator.checks.disk import check_recover_reports_loss
from simulator.checks.lock_contenders import LockContenders
from simulator.checks.log_join import check_recover_keeps_intact_entries
from simulator.faults.corruption import draw_damage
from simulator.faults.damage import choose_damage
from simulator.faults.images import copy_of
from simulator.scenarios.disks import random_rot

SECRET: Final = "the secret of simulated replicas"
BOOTSTRAP_S: Final = 20.0
LOST_S: Final = 1e6  # down until explicitly restarted
FAULTS_S: Final = 12.0
SETTLED_S: Final = 30.0  # several times the longest backoff of peer discovery
QUIET_S: Final = 3.0
HEARTBEAT_MS = 75
ELECTION_TIMEOUT_MS = 300
SEGMENT_BYTES = 1 << 16
RESTORE_NUMBER: Final = 10**15  # how far each restore advances the counters
RESTORED_TWICE_SHARE: Final = 0.4
DAMAGED_SHARE: Final = 0.5
JOIN_TRIALS: Final = 8
REACHABLE_SHARE: Final = 0.6
FAR_LATENCY_S: Final = (
    0.025  # slower than an election nearby, but a reply arrives within the election timeout
)


class _Host(ReplicaHost):
    """A host that does not restart its replica once the replica has been excluded."""

    def on_stopped(self, error: BaseException | None) -> None:
        self.is_retired = isinstance(error, Excluded)


class OutageWorld(World[_Host]):
    """Hosts that run several clusters over time, with faults and with clients that compete for a lock.

    Args:
        on_event: called with (time, source, event) for each traced event.
    """

    def __init__(self, seed: int, on_event: Callable[[float, str, Any], None] | None) -> None:
        super().__init__(seed)
        self._on_event = on_event
        self._contenders = LockContenders(self, SECRET)

    def _add_host(self, name: str, peers: Sequence[str], **role: Any) -> None:
        config = server_config(
            name,
            peers,
            ops_listen="",
            secret=SECRET,
            heartbeat_ms=HEARTBEAT_MS,
            election_timeout_ms=ELECTION_TIMEOUT_MS,
            segment_bytes=SEGMENT_BYTES,
            **role,
        )
        scheduler, network = self.scheduler, self.network
        number = len(self.replicas) + 1
        self.replicas[name] = _Host(
            name, config, number=number, seed=self.seed, scheduler=scheduler, network=network
        )

    def _trace(self, source: str, what: str) -> None:
        if self._on_event is not None:
            self._on_event(self.scheduler.now, source, what)

    def close(self) -> None:
        self._contenders.kill()
        super().close()

    def _inject_crashes(self, hosts: Sequence[_Host], rng: random.Random) -> None:
        for _ in range(rng.randrange(4)):
            crash = partial(rng.choice(hosts).crash, power=rng.random() < 0.5, down_s=3 * rng.random())
            self.scheduler.after(FAULTS_S * rng.random(), crash)

    def _inject_faults(self, rng: random.Random) -> None:
        """Schedule random restarts, crashes and partitions."""
        hosts = [*self.replicas.values()]
        for host in hosts:
            if rng.random() < 0.8:
                self.scheduler.after(FAULTS_S / 2 * rng.random(), host.start_soon)
        self._inject_crashes(hosts, rng)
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
        """Return the names of the hosts whose replicas serve clients."""
        running = [host for host in self.replicas.values() if host.server is not None]
        return [host.name for host in running if host.server and host.server.frontend.is_serving]

    def _wait_until(self, condition: Callable[[], bool], limit_s: float, what: str) -> None:
        self.scheduler.run(self.scheduler.now + limit_s, condition)
        if not condition():
            raise Violation(
                "one cluster serves",
                f"timed out after {limit_s:g} s waiting until {what}; serving: {self._serving()}",
            )


class RecoveryWorld(OutageWorld):
    """One run with quorum loss, a recovery, and the return of the old replicas."""

    def __init__(self, seed: int, on_event: Callable[[float, str, Any], None] | None = None) -> None:
        super().__init__(seed, on_event)
        self._rng = seeded_rng(seed, "recovery")
        names = [f"r{number}" for number in range(1, self._rng.choice([2, 3, 3, 5]) + 1)]
        self._is_restored_twice = self._rng.random() < RESTORED_TWICE_SHARE
        survivor = self._rng.choice(names)
        # Before two restores the survivor runs alone, so its data says nothing about the other hosts.
        initial = [survivor] if self._is_restored_twice else names
        for name in names:
            if name in initial:
                self._add_host(name, initial, found=True)
            else:
                self._add_host(name, [name], join=f"{survivor}:{PEER_PORT}")
        self._survivor = self.replicas[survivor]
        self._others = [host for host in self.replicas.values() if host is not self._survivor]

    def run(self) -> None:
        """Run the simulation to completion. Raises Violation."""
        rng, scheduler = self._rng, self.scheduler
        self._lose_cluster()
        is_reachable = rng.random() < REACHABLE_SHARE
        if is_reachable:
            self._inject_restarts(rng)
            self._contenders.start()
        else:
            self._inject_faults(rng)
        scheduler.run(scheduler.now + FAULTS_S)
        self._trace("nemesis", "heal")
        for host in self.replicas.values():
            host.start_soon()
        if is_reachable:
            self._wait_until(lambda: self._contenders.grants > 0, SETTLED_S, "the lock is granted")
            scheduler.after(QUIET_S, self._contenders.stop)
        self._wait_until(lambda: len(self._serving()) == 1, SETTLED_S, "one cluster serves")
        scheduler.run(scheduler.now + SETTLED_S)
        until = scheduler.now + QUIET_S
        while scheduler.now < until:  # it must keep serving
            if len(serving := self._serving()) != 1:
                raise Violation(
                    "one cluster serves", f"expected one serving replica after recovery, got {serving}"
                )
            scheduler.run(scheduler.now + QUIET_S / 10)

    def _lose_cluster(self) -> None:
        """Run a cluster on all hosts, lose it, and put a recovered data directory on the survivor."""
        rng, survivor = self._rng, self._survivor
        initial = [survivor] if self._is_restored_twice else [*self.replicas.values()]
        for host in initial:
            host.start()
        self._contenders.start()
        self._wait_until(lambda: self._contenders.grants > 0, BOOTSTRAP_S, "a new cluster serves")
        self._contenders.stop()
        self.scheduler.run(self.scheduler.now + 2 * rng.random())
        for host in initial:
            host.crash(power=True, down_s=LOST_S)
        _check_damaged_copies([host.disk.store for host in initial], seeded_rng(self.seed, "damaged copies"))
        if (damaging := seeded_rng(self.seed, "damaged survivor")).random() < DAMAGED_SHARE:
            self._damage_survivor(damaging)
        first, second = (
            recover_directory(survivor, seeded_rng(self.seed, "operator", count), count * RESTORE_NUMBER)
            for count in (1, 2)
        )
        if self._is_restored_twice:
            self._run_first_restore(first)
            for host in [survivor] if rng.random() < 0.5 else self.replicas.values():
                host.crash(power=True, down_s=LOST_S)
        self._trace(survivor.name, "is recovered; the other replicas are presumed lost")
        survivor.disk.put(second)

    def _damage_survivor(self, rng: random.Random) -> None:
        store = self._survivor.disk.store
        with open_offline_replica(copy_of(store), "/data") as intact:
            own_id, last = intact.id, intact.last
        damage = draw_damage(store, random_rot(rng, 0, own_id), rng, [])
        self._trace(own_id, f"is damaged: {damage}")
        for each in damage:
            each.inject(store)
        check_recover_reports_loss(own_id, store, last)
        with open_offline_replica(copy_of(store), "/data") as damaged:
            has_data = damaged.has_data
        for each in () if has_data else damage:  # `recover` refuses a directory without data
            each.repair(store)

    def _run_first_restore(self, files: dict[str, bytes]) -> None:
        """Start a recovered cluster on the survivor, and add the other hosts as voters."""
        self._survivor.disk.put(files)
        self._survivor.start()
        self._wait_until(lambda: len(self._serving()) == 1, BOOTSTRAP_S, "the first restore serves")
        for host in self._others:
            self._survivor.request(partial(_add_voter, host.name))
            host.start()
            self._wait_until(partial(is_voter, host), BOOTSTRAP_S, f"{host.name} is a voter")
        self.scheduler.run(self.scheduler.now + self._rng.random())  # usually enough to commit the promotion

    def _inject_restarts(self, rng: random.Random) -> None:
        """Schedule restarts and crashes that leave the survivor reachable once it has started."""
        after, survivor = self.scheduler.after, self._survivor
        if rng.random() < 0.7:
            there = [(survivor.name, other.name) for other in self._others]
            both_ways = [*there, *(direction[::-1] for direction in there)]
            self.network.rules.set_speed(both_ways, LinkSpeed(FAR_LATENCY_S))
        after(FAULTS_S / 4 * rng.random(), survivor.start_soon)
        together_s = FAULTS_S * max(rng.random(), rng.random())  # mostly after the new cluster serves
        for host in self._others:
            after(together_s if rng.random() < 0.8 else FAULTS_S * rng.random(), host.start_soon)
        self._inject_crashes(self._others, rng)


def _check_damaged_copies(disks: Sequence[FaultyDisk], rng: random.Random) -> None:
    intact = [copy_of(disk) for disk in disks]
    for _ in range(JOIN_TRIALS):
        damaged = [copy_of(disk) for disk in intact]
        for disk in damaged:
            for each in choose_damage(disk, "journal", rng.choice(("flip", "flip", "noise", "cut")), rng):
                each.inject(disk)
        check_recover_keeps_intact_entries(intact, damaged)


async def _add_voter(name: str, leader: ReplicaServer) -> None:
    address = f"{name}:{PEER_PORT}"
    await leader._engine.change_members(partial(add_member, name=name, address=address, learner=False))


def is_voter(host: ReplicaHost) -> bool:
    """Whether the host's replica runs, and is a voter in its own configuration."""
    return host.server is not None and host.server.engine_status().standing == "voter"


def recover_directory(
    host: ReplicaHost, rng: random.Random, number: int, peers: Mapping[str, str] | None = None
) -> dict[str, bytes]:
    """Return the files of a data directory recovered from a stopped replica. Counters start at `number`."""
    old, disk = copy_of(host.disk.store), FaultyDisk()
    runtime = Runtime(disk=disk, rng=SimRng(rng))
    with open_offline_replica(old, host.config.data_dir) as survivor:
        asyncio.run(_bootstrap_from(survivor, runtime, host, number, peers))
    return disk.contents()


async def _bootstrap_from(
    survivor: OfflineReplica,
    runtime: Runtime,
    host: ReplicaHost,
    number: int,
    peers: Mapping[str, str] | None,
) -> None:
    machine = Machine(KINDS)
    if survivor.snapshots.latest is not None:
        machine.restore(survivor.snapshots.read())
    for _, payload in survivor.payloads():
        machine.apply_entry(payload)
    machine.reset_for_restore(number)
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
        peers=peers,
    )
