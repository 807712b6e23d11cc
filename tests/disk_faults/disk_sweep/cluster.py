"""Complete replicas in the simulated world, started from saved data directories and saved again.

The cluster records what the victim has synced while it runs, from the replica's memory. The judge holds the
victim to that record, and never asks recovery what a disk used to contain.
"""

import asyncio
import contextlib
import copy
import gc
import logging
import random
import sys
import warnings
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, NamedTuple
from unittest import mock

from raftcoord import aio
from raftcoord.client.session import leader_discovery
from raftcoord.members.membership import add_member
from raftcoord.protocol.versions import INITIAL_VERSION
from raftcoord.runtime import Runtime
from raftcoord.testing.world.faulty_disk import FaultyDisk
from raftcoord.testing.world.hosts import CLIENT_PORT, PEER_PORT, ReplicaHost, SimRng, SimServerConfig
from raftcoord.testing.world.network import HostNetwork
from raftcoord.testing.world.process import Process, SimClock
from raftcoord.testing.world.world import World
from tests.disk_faults.disk_sweep.directory import Files, Promise, shrink_reserves, subdirectories
from tests.disk_faults.disk_sweep.faults import NO_FAULT, Fault

SEGMENT_BYTES: Final = 64 * 1024
WINDOW_S: Final = 1.0  # the manual's bound on the lag of `synced`
WAIT_S: Final = 30.0  # in simulated time
_POLL_S: Final = 0.02


class Site(NamedTuple):
    """A replica's configuration, and the location of its data directory as the membership records it."""

    config: SimServerConfig
    place: str = "/data"


class Synced(NamedTuple):
    """What the victim had promised once it had synced batch `batch`, `age_s` before the cluster stopped."""

    batch: int
    promise: Promise
    age_s: float = float("inf")


@dataclass(frozen=True)
class State:
    """A stopped cluster.

    Attributes:
        stale: the replicas that lack the latest writes. With the victim they form a quorum.
        history: earlier versions of the victim's directory, oldest first.
        values: the acknowledged values.
        promises: the victim's syncs in order, by identity.
        unreadable: the bad sectors on the victim's disk, by file.
        release: the published release that last used the victim's directory, if any.
        can_rejoin: false at cluster version 1, where only an operator can approve a replacement.
    """

    sites: Mapping[str, Site]
    victim: str
    stale: tuple[str, ...]
    directories: Mapping[str, Files] = field(default_factory=dict)
    history: tuple[Files, ...] = ()
    values: tuple[str, ...] = ()
    promises: Mapping[str, tuple[Synced, ...]] = field(default_factory=dict)
    unreadable: Mapping[str, Iterable[int]] = field(default_factory=dict)
    release: str = ""
    can_rejoin: bool = True

    @property
    def files(self) -> Files:
        """The victim's directory."""
        return self.directories[self.victim]

    @property
    def holders(self) -> list[str]:
        """The replicas other than the victim that have every write."""
        return [name for name in self.sites if name != self.victim and name not in self.stale]

    def with_files(self, files: Files, **changes: Any) -> State:
        return replace(self, directories={**self.directories, self.victim: files}, **changes)

    def with_fault(self, fault: Fault) -> State:
        return self.with_files(
            fault.applied_to(self.files), unreadable={**self.unreadable, **fault.unreadable}
        )


def any_cluster_version() -> contextlib.AbstractContextManager[object]:
    """Let clients stand in for an old release's clients, whose plain sets and gets are the same.

    The sweep must write to the data directories of old releases before their clusters are upgraded.
    """
    return mock.patch.object(leader_discovery, "OLDEST_SERVED_VERSION", INITIAL_VERSION)


def value_of(number: int, size: int) -> str:
    return f"<write {number}>".ljust(size, ".")


def load_disk(disk: FaultyDisk, site: Site, files: Files, unreadable: Mapping[str, Iterable[int]]) -> None:
    data_dir = site.config.data_dir
    disk.place = lambda path: site.place
    disk.put({f"{data_dir}/{name}": data for name, data in files.items()})
    for name in subdirectories(files):
        disk.make_directory(f"{data_dir}/{name}")
    for name in unreadable.keys() & files.keys():
        disk.files[f"{data_dir}/{name}"].lost.update(unreadable[name])


def files_on(disk: FaultyDisk, site: Site) -> Files:
    prefix = f"{site.config.data_dir}/"
    return shrink_reserves(
        {path.removeprefix(prefix): data for path, data in sorted(disk.contents().items())}
    )


def bad_sectors_on(disk: FaultyDisk, site: Site) -> dict[str, frozenset[int]]:
    prefix = f"{site.config.data_dir}/"
    return {path.removeprefix(prefix): frozenset(file.lost) for path, file in disk.files.items() if file.lost}


class _Network(HostNetwork):
    """Routes each configured address to its simulated host: real processes all ran on 127.0.0.1."""

    routes: Mapping[str, tuple[str, int]]

    async def listen(self, factory: Any, host: str, port: int, *options: Any, **more: Any) -> Any:
        return await super().listen(factory, *self.routes[f"{host}:{port}"], *options, **more)

    async def connect(self, factory: Any, host: str, port: int, **options: Any) -> Any:
        return await super().connect(factory, *self.routes[f"{host}:{port}"], **options)


class Host(ReplicaHost):
    """A host that stays down until it is told to start.

    Attributes:
        errors: why its replica has exited, in order.
    """

    def __init__(self, cluster: Cluster, name: str, number: int) -> None:
        world, self.site = cluster.world, cluster.state.sites[name]
        super().__init__(
            name,
            self.site.config,
            number=number,
            seed=world.seed,
            scheduler=world.scheduler,
            network=world.network,
        )
        self._cluster = cluster
        self.errors: list[BaseException] = []
        self.is_retired = True

    @property
    def engine(self) -> Any:
        return self.server._engine

    @property
    def files(self) -> Files:
        return files_on(self.disk.store, self.site)

    def new_network(self, process: Process) -> HostNetwork:
        return self._cluster.network_of(process)

    def on_iteration(self) -> None:
        if self is self._cluster.victim and self.server is not None:
            self._cluster.record_promise()

    def on_stopped(self, error: BaseException | None) -> None:
        if error is not None:
            self.errors.append(error)

    def missing_values(self) -> int:
        """Count the acknowledged values that the replica's state machine lacks."""
        # Starting a snapshot here would abort one that the replica is writing.
        objects = (each for kind in self.server._machine._kinds for each in kind.snapshot_objects())
        state = repr([each.fields() for each in objects])
        return sum(value not in state for value in self._cluster.values)


class Cluster:
    """The replicas of a state. All are down at first.

    Attributes:
        values: the acknowledged values.
        history: earlier versions of the victim's directory.
    """

    def __init__(self, state: State, seed: int) -> None:
        self.state = state
        self.world: World[Host] = World(seed)
        self.hosts = self.world.replicas
        self.values, self.history = list(state.values), list(state.history)
        self._routes: dict[str, tuple[str, int]] = {}
        # An earlier run ended long ago, so its ages are not carried over.
        self._syncs = {
            identity: [(each.batch, each.promise, float("-inf")) for each in syncs]
            for identity, syncs in state.promises.items()
        }
        for number, (name, site) in enumerate(state.sites.items(), 1):
            self._routes[site.config.listen] = name, CLIENT_PORT
            self._routes[site.config.peers[name]] = name, PEER_PORT
            self.hosts[name] = host = Host(self, name, number)
            unreadable = state.unreadable if name == state.victim else {}
            load_disk(host.disk.store, site, state.directories.get(name, {}), unreadable)
        self.victim = self.hosts[state.victim]

    def network_of(self, process: Process) -> HostNetwork:
        network = _Network(self.world.network, process, process.name)
        network.routes = self._routes
        return network

    def record_promise(self) -> None:
        journal = self.victim.engine._journal
        if journal.pending or not len(journal):
            return
        syncs = self._syncs.setdefault(self.victim.engine._recovered.directory.identity, [])
        if not syncs or syncs[-1][0] != journal.synced.number:
            promise = Promise(journal.term, journal.vote, (journal.last_term, journal.last_index))
            promise = syncs[-1][1].merged(promise) if syncs else promise
            syncs.append((journal.synced.number, promise, self.world.scheduler.now))

    # Time

    def run(self, duration_s: float) -> None:
        self.world.scheduler.run(self.world.scheduler.now + duration_s)

    def run_until(self, condition: Callable[[], object], limit_s: float = WAIT_S) -> bool:
        """Return whether the condition came to hold in time."""
        deadline = self.world.scheduler.now + limit_s
        while not condition():
            if self.world.scheduler.now >= deadline:
                return False
            self.run(_POLL_S)
        return True

    def idle(self) -> None:
        """Wait until `synced` is due, and add the victim's directory to its history."""
        self.run(WINDOW_S)
        self.history.append(self.victim.files)

    # Replicas

    def start(self, *names: str) -> None:
        for name in names:
            self.hosts[name].is_retired = False
            self.hosts[name].start()

    def kill(self, *names: str) -> None:
        for name in names:
            self.hosts[name].is_retired = True
            self.hosts[name].crash(power=False, down_s=0)

    def stop(self, name: str) -> None:
        """Shut a replica down cleanly."""
        host = self.hosts[name]
        host.is_retired = True
        host.stop()
        assert self.run_until(lambda: not host.is_up), f"{name} does not stop"

    @property
    def leader(self) -> Host | None:
        return next((host for host in self.hosts.values() if host.leads), None)

    def is_whole(self) -> bool:
        """Whether every replica that should run is a voter that has applied the leader's whole log."""
        leader, hosts = self.leader, [host for host in self.hosts.values() if not host.is_retired]
        if leader is None or any(host.server is None for host in hosts):
            return False
        status, membership = leader.engine.status(), leader.engine._recovered.membership_log.latest
        statuses = [host.engine.status() for host in hosts]
        return membership.is_settled and all(
            each.id in membership.voters and each.applied_index == status.last_index for each in statuses
        )

    def settle(self) -> None:
        assert self.run_until(self.is_whole), f"the cluster does not settle: {self.describe()}"

    def describe(self) -> str:
        """Say why each replica has exited, or what it waits for."""
        reasons = {
            name: host.errors[-1:] or (host.server and host.engine.status().missing)
            for name, host in self.hosts.items()
        }
        return "; ".join(f"{name}: {reason[0]}" for name, reason in reasons.items() if reason)

    def make_leader(self, name: str) -> None:
        self.settle()
        if not self.hosts[name].leads:
            self.leader.request(lambda server: server._engine.transfer_leadership(name))
            assert self.run_until(lambda: self.hosts[name].leads)

    def add_voter(self, name: str) -> None:
        change = partial(add_member, name=name, address=self.hosts[name].config.peers[name], learner=False)
        self.leader.request(lambda server: server._engine.change_members(change))
        self.start(name)
        self.settle()

    # Clients

    def write(self, count: int, size: int = 150, *, pause_s: float = 0, limit_s: float = WAIT_S) -> bool:
        """Set `count` new variables, one at a time. Return whether all were acknowledged in time."""

        async def work(client: aio.Client) -> None:
            for _ in range(count):
                value = value_of(len(self.values), size)
                await aio.Variable(f"v{len(self.values)}", client).set(value)
                self.values.append(value)
                await asyncio.sleep(pause_s)

        return self._run_client(work, limit_s)

    def _run_client(self, work: Callable[[aio.Client], Coroutine[Any, Any, None]], limit_s: float) -> bool:
        scheduler = self.world.scheduler
        rng = random.Random(f"{self.world.seed}/{len(self.values)}")
        clock = SimClock(scheduler, start_s=0, rate=1)
        process = Process(scheduler, name="client", number=0, clock=clock, rng=rng)
        runtime = Runtime(clock=clock, rng=SimRng(rng), network=self.network_of(process), disk=FaultyDisk())
        addresses = [host.config.listen for host in self.hosts.values() if host.is_up]

        async def main() -> None:
            async with aio.Client(addresses, name="sweep", set_as_default=False, runtime=runtime) as client:
                await work(client)

        task = process.spawn(main())
        with any_cluster_version():
            is_done = self.run_until(task.done, limit_s)
        process.kill()
        self.world.network.process_died(process.name)
        if is_done:
            task.result()
        return is_done

    # The victim's disk

    def inject(self, fault: Fault) -> None:
        """Apply a fault to the victim's disk, whether or not its replica is running."""
        disk, data_dir = self.victim.disk.store, self.victim.config.data_dir
        if not self.victim.is_up:
            self.victim.disk.process = None
        for name, data in fault.changes.items():
            path = f"{data_dir}/{name}"
            if data is None and path in disk.files:
                disk.remove(path)
            elif data is not None:
                if path not in disk.files:
                    disk.open(path, create=True).close()
                disk.files[path].current[:] = disk.files[path].durable[:] = data
            disk.sync_directory(path.rpartition("/")[0])
        for name, sectors in fault.unreadable.items():
            disk.files[f"{data_dir}/{name}"].lost.update(sectors)

    def restart_victim(self, damage: Callable[[Files], Fault] = lambda files: NO_FAULT) -> None:
        self.kill(self.victim.name)
        self.inject(damage(self.victim.files))
        self.history.append(self.victim.files)
        self.start(self.victim.name)

    def save(self, power_loss: random.Random | None = None) -> State:
        """Return the state that killing every replica now would leave. The cluster keeps running.

        Args:
            power_loss: if given, the victim also loses power, and this decides which unsynced data survives.
        """
        disk, now = self.victim.disk.store, self.world.scheduler.now
        if power_loss is not None:
            hooks = (disk.on_operation, disk.on_done, disk.on_write)
            disk = copy.deepcopy(disk, {id(each): None for each in hooks} | {id(disk.operations): []})
            disk.lose_power(power_loss)
        directories = {name: host.files for name, host in self.hosts.items()}
        return replace(
            self.state,
            directories=directories | {self.victim.name: files_on(disk, self.victim.site)},
            unreadable=bad_sectors_on(disk, self.victim.site),
            history=tuple(self.history),
            values=tuple(self.values),
            promises={
                identity: tuple(Synced(batch, promise, now - at) for batch, promise, at in syncs)
                for identity, syncs in self._syncs.items()
            },
            release="",
        )


def _ignore(unraisable: object) -> None:
    """Unlike a mock, keep no reference to the object."""


@contextlib.contextmanager
def running(state: State, seed: int) -> Iterator[Cluster]:
    """Yield the cluster of a state. Use a new seed for each run of a directory, or boot ids repeat."""
    level, was_collecting = logging.root.manager.disable, gc.isenabled()
    logging.disable(logging.CRITICAL)
    gc.disable()
    gc.freeze()  # so that the final collection skips older objects
    cluster = Cluster(state, seed)
    try:
        yield cluster
    finally:
        cluster.world.close()
        vars(cluster).clear()
        # Killed processes leave unfinished coroutines, which complain when they are collected.
        with warnings.catch_warnings(), mock.patch.object(sys, "unraisablehook", _ignore):
            warnings.simplefilter("ignore")
            gc.collect()
        gc.unfreeze()
        logging.disable(level)
        if was_collecting:
            gc.enable()
