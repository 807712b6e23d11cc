"""Seeded random histories of a manual cluster: forked by a rollback, or healthy despite many faults."""

import random
from collections.abc import Callable
from itertools import combinations

from raftcoord.storage.journal.memory_log import UNCOMMITTED_COMMANDS_MAX
from tests.support.forked_cluster import leave_free
from tests.support.manual_world import World, Write

LOST, NEW = b"old", b"new"  # the prefixes of the values that only one history has


def ready_leaders(cluster: World) -> list[str]:
    replicas = (cluster[name] for name in cluster.leaders())
    return [each.name for each in replicas if each.engine.is_ready_leader and not each.user.failures]


def release_elections(cluster: World, rng: random.Random) -> None:
    """Let the replicas campaign by their own timeouts."""
    cluster.holds_elections = False
    for name in sorted(cluster.alive):
        cluster[name].set_election_deadline(cluster.clock.time_s + rng.uniform(0.5, 1))


def serving_leader(cluster: World, attempts: int) -> str | None:
    """Return the first leader that acknowledges a write, or None."""
    for _ in range(attempts):
        cluster.settle(0.4)
        for name in ready_leaders(cluster):
            (write,) = cluster.write(name, b"end")
            cluster.settle(0.5)
            if write.is_acked:
                return name
    return None


def fork_at_random(cluster: World, rng: random.Random) -> None:
    """Roll back A and B, and give both histories random writes, elections and snapshots. C stays apart."""
    cluster.elect(leader := rng.choice("ABC"))
    _commit(cluster, leader, b"early", rng.randint(1, 12))
    images = {name: cluster[name].disk_state() for name in "AB"}
    _extend_history(cluster, rng, leader, LOST, "ABC")
    if is_down := rng.random() < 0.7:
        cluster.crash("C")
    else:
        cluster.isolate("C")
    for name, image in images.items():
        cluster.crash(name)
        cluster[name].set_disk_state(image)
    cluster.advance(30)
    cluster.restart("A")
    cluster.restart("B", "A")
    cluster.elect(leader := rng.choice("AB"), "AB")
    _extend_history(cluster, rng, leader, NEW, "AB")
    if is_down:
        cluster.restart("C")


def _extend_history(cluster: World, rng: random.Random, leader: str, prefix: bytes, among: str) -> None:
    links = list(map("".join, combinations(among, 2)))
    for number in range(rng.choice([1, 1, 2, 2, 3])):
        if number:
            cluster.cut(*links)
            cluster.settle(5, step_s=2.5)
            cluster.join(*links)
            cluster.elect(leader := rng.choice(among), among)
        counts = [0 if number else 1, 1, 3, rng.randint(1, 15), rng.randint(5, 40), rng.randint(5, 40)]
        _commit(cluster, leader, prefix, rng.choice(counts))
        for name in among:
            if rng.random() < 0.3:
                cluster[name].snapshot()


def _commit(cluster: World, leader: str, prefix: bytes, count: int) -> None:
    values = [b"%s %d" % (prefix, number) for number in range(count)]
    for start in range(0, count, UNCOMMITTED_COMMANDS_MAX):
        writes = cluster.write(leader, *values[start : start + UNCOMMITTED_COMMANDS_MAX])
        cluster.deliver_all()
        assert all(write.is_acked for write in writes)
    cluster.settle(0.1)


class HealthyHistory:
    """Writes among crashes, partitions, delays, snapshots and full disks. No disk is rolled back."""

    def __init__(self, cluster: World, rng: random.Random) -> None:
        self._cluster, self._rng = cluster, rng
        self._delayed = ""  # the replica whose messages stay in flight, and are lost if its links break
        self.writes: list[Write] = []

    def run(self, steps: int) -> None:
        """Take random steps, and then end all faults."""
        cluster, rng = self._cluster, self._rng
        weights: dict[Callable[[str], object], int] = {
            lambda _: self._write(rng.choice([1, 8, 8])): 2,
            lambda _: self._write_burst(): 2,
            lambda _: self._pass_time(): 3,
            lambda _: self._deliver(1): 1,
            lambda _: cluster.cut("".join(rng.sample(cluster.names, 2))): 1,
            cluster.isolate: 1,
            lambda _: cluster.join(): 2,
            lambda name: cluster.crash(name, power=rng.random() < 0.5): 1,
            lambda _: self._restart_crashed(): 2,
            self._begin_snapshot: 2,
            self._toggle_delay: 1,
            self._fill_disk: 1,
        }
        cluster.elect("A")
        release_elections(cluster, rng)
        for step in rng.choices(list(weights), list(weights.values()), k=steps):
            if not cluster.alive:
                self._restart_crashed()
            leaders = ready_leaders(cluster) if rng.random() < 0.4 else []
            step(rng.choice(leaders or sorted(cluster.alive)))
            for name in sorted(cluster.alive):
                if failures := cluster[name].user.failures:
                    assert "space" in str(*failures)  # only a full disk may stop a replica
                    cluster.crash(name)
        for name in cluster.alive:
            cluster[name].disk.heal()
        self._restart_crashed()
        cluster.join()

    def _write(self, count: int) -> None:
        for name in ready_leaders(self._cluster):
            room = UNCOMMITTED_COMMANDS_MAX - len(self._cluster[name].user._writes)  # as in the batcher
            self.writes += self._cluster.write(
                name, *(self._rng.randbytes(6) for _ in range(min(count, room)))
            )

    def _write_burst(self) -> None:
        for _ in range(3):
            self._write(self._rng.randint(1, 8))
            self._deliver(3)

    def _pass_time(self) -> None:
        for _ in range(self._rng.randint(1, 6)):
            self._cluster.advance(self._rng.choice([0.03, 0.11, 0.3]))
            self._cluster.run()
            self._deliver(3)

    def _deliver(self, rounds: int) -> None:
        links = self._cluster.links
        for _ in range(rounds):
            for sender, receiver in self._rng.sample(sorted(links), len(links)):
                if sender != self._delayed and links[sender, receiver]:
                    self._cluster.deliver(sender, receiver, self._rng.choice([1, 2, None, None]))

    def _restart_crashed(self) -> None:
        cluster = self._cluster
        for name in sorted(set(cluster.names) - cluster.alive):
            cluster[name].disk.heal()
            cluster.restart(name, *sorted(cluster.alive))

    def _begin_snapshot(self, name: str) -> None:
        self._cluster.loop.call_soon(self._cluster[name].engine._compaction.start_snapshot)
        self._cluster.drain(self._rng.choice([2, 100, 100]))

    def _toggle_delay(self, name: str) -> None:
        self._delayed = "" if self._delayed else name

    def _fill_disk(self, name: str) -> None:
        leave_free(self._cluster[name].disk, self._rng.choice([0, 2000, 9000]))
