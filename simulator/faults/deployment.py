"""Deployment simulation: replicas with manual bootstrap, and automation that repeats `init` and `restore`.

Each run creates a cluster under faults, makes one operator mistake, and then follows the restore runbook.

Checked invariants:
  1. No cluster is created without `init`, by a late duplicate of it, or while a peer has data or is claimed.
  2. At most one of several restores ever serves, and none while the old quorum has its data.
  3. After `init` or a single restore, all peers become voters without an operator, and grant a lock.
"""

import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from raftcoord.admin import initialize
from raftcoord.members.membership import name_of
from raftcoord.server.replica import ReplicaServer
from raftcoord.testing.world.hosts import ReplicaHost
from raftcoord.testing.world.scheduler import seeded_rng
from raftcoord.testing.world.violation import Violation
from simulator.faults.disaster_recovery import (
    FAULTS_S,
    LOST_S,
    RESTORE_NUMBER,
    SETTLED_S,
    OutageWorld,
    is_voter,
    recover_directory,
)
from simulator.faults.failpoints import FAILPOINTS

CHECK_EVERY_S: Final = 0.05
INIT_ROUNDS_MAX: Final = 3  # faults can spoil the first round, and failpoints the second
NOTICE_S: Final = 6.0  # enough to notice a lost host, or to find a reachable cluster
_Hosts = Sequence[ReplicaHost]


class DeploymentWorld(OutageWorld):
    """One run on three or five hosts that share a configuration."""

    def __init__(self, seed: int, on_event: Callable[[float, str, Any], None] | None = None) -> None:
        super().__init__(seed, on_event)
        self._rng = seeded_rng(seed, "deployment")
        mistakes = (
            (self._init_after_lost_disks, (3, 3, 5)),
            (self._init_with_stale_peers, (5,)),
            (self._restore_beside_old_quorum, (3, 3, 5)),
            (self._restore_on_two_hosts, (3, 3, 5)),
            (self._forget_second_restore, (3, 3, 5)),
        )
        self._mistake, sizes = mistakes[seed % len(mistakes)]
        names = [f"r{number}" for number in range(1, self._rng.choice(sizes) + 1)]
        for name in names:
            self._add_host(name, names, bootstrap="manual")
        self._hosts = self._rng.sample([*self.replicas.values()], len(names))
        self._created: set[frozenset[str]] = set()  # each cluster as its initial members' identities
        self._served: set[frozenset[str]] = set()  # since all disks were last emptied
        self._requests: list[dict[str, str]] = []  # of every `init` that passed its checks
        self._restores: dict[str, dict[str, bytes]] = {}  # the result of `restore --config` on each host

    def run(self) -> None:
        """Run the simulation to completion. Raises Violation."""
        self._check_clusters()
        self._deploy()
        for rank, host in enumerate(self._rng.sample(self._hosts, len(self._hosts)), start=1):
            rng = seeded_rng(self.seed, "restore", rank)
            self._restores[host.name] = recover_directory(host, rng, rank * RESTORE_NUMBER, host.config.peers)
        self._trace("operator", self._mistake.__name__)
        self._mistake()
        self._trace("operator", "follows the restore runbook")
        self._wipe_all()
        self._restore(self._rng.choice(self._hosts))
        self._inject_faults(self._rng)
        self._pass(FAULTS_S)
        self._expect_full_cluster()

    def _deploy(self) -> None:
        rng = self._rng
        self._start(self._hosts)
        self._pass(NOTICE_S * rng.random())
        rng.choice(self._hosts).lose_disk(rng.random())
        self._pass(2.0)
        for host in rng.sample(self._hosts, rng.randrange(3)):  # usually hits the bootstrap itself
            crash = partial(host.crash_now, power=True, down_s=rng.random())
            host.disk.arm(FAILPOINTS["identity_rename"], 1, crash, after=rng.random() < 0.5)
        self._inject_faults(rng)
        for _ in range(INIT_ROUNDS_MAX):
            if not self._created:
                self._repeat_init(self._hosts)
        self._expect_full_cluster()

    # Mistakes

    def _init_after_lost_disks(self) -> None:
        self._wipe(self._hosts[self._rng.choice((1, 1, 2)) :])
        self._inject_faults(self._rng)
        self._repeat_init(self._hosts)
        self._wipe_all()
        self._start(self._hosts)
        self._pass(NOTICE_S)
        for host in self._hosts:  # a request was delayed until now
            host.request(partial(_send_init, self._requests[0]))
        self._pass(1.0)

    def _init_with_stale_peers(self) -> None:
        """Three of five hosts lose their disks, and list only each other. The survivors reach one of them."""
        wiped, survivors = self._hosts[:3], self._hosts[3:]
        peers = survivors[0].config.peers
        self._wipe(wiped)
        for host in wiped:
            host.config = replace(host.config, peers={each.name: peers[each.name] for each in wiped})
        self._separate(wiped[1:], survivors)
        self._pass(NOTICE_S)
        self._start(wiped)
        self._repeat_init(wiped)
        for host in wiped:
            host.config = replace(host.config, peers=peers)

    def _restore_beside_old_quorum(self) -> None:
        minority, quorum = self._hosts[: len(self._hosts) // 2], self._hosts[len(self._hosts) // 2 :]
        self._wipe(minority)
        self._restore(minority[0])
        self._separate(minority, quorum)
        self._start(minority)
        self._inject_faults(self._rng)
        self._pass(FAULTS_S)
        self._heal()
        self._wait_until(
            lambda: minority[0].is_retired and bool(self._serving()), SETTLED_S, "only the old cluster runs"
        )

    def _restore_on_two_hosts(self) -> None:
        """Two restored replicas, which cannot see each other, compete for the other hosts."""
        first, second, *joiners = self._hosts
        self._wipe_all()
        self._restore(first, second)
        if self._rng.random() < 0.7:  # without `join`, a joiner dials only the replica that invited it
            for host in self._hosts:
                host.config = replace(host.config, join=",".join(host.config.peers.values()))
        self._separate([first], [second])
        self._start([first, second])
        self._pass(NOTICE_S)
        for host in joiners:
            if self._rng.random() < 0.8:
                self._interrupt_join(host, [first, second])
        self._start(joiners)
        if self._rng.random() < 0.5:
            self._inject_faults(self._rng)
        self._pass(FAULTS_S + NOTICE_S)
        self._heal()
        self._pass(NOTICE_S)

    def _interrupt_join(self, host: ReplicaHost, restored: _Hosts) -> None:
        """Cut the power between a restored replica's welcome and the write that stores its cluster."""
        for other in restored:
            if other.server and host.name in map(name_of, other.server._engine._replication.connected):
                self._separate([host], [other])
                host.crash_now(power=True, down_s=self._rng.random())
        host.disk.arm(FAILPOINTS["identity_rename"], 1, partial(self._interrupt_join, host, restored))

    def _forget_second_restore(self) -> None:
        """A second restored replica starts late, and is left running. Then other hosts lose their disks."""
        first, second, *joiners = self._hosts
        self._wipe_all()
        self._restore(first, second)
        self._start([first, *joiners])
        self._wait_until(lambda: all(map(is_voter, joiners)), SETTLED_S, "the first restore has its voters")
        self._start([second])
        self._pass(NOTICE_S)
        for host in joiners[: len(self._hosts) // 2]:
            host.lose_disk(self._rng.random())
        self._pass(FAULTS_S)

    # The operator's tools

    def _repeat_init(self, hosts: _Hosts) -> None:
        """Run overlapping `init` commands for `FAULTS_S`. Their requests are delayed, and some are lost."""
        rng, after = self._rng, self.scheduler.after
        for count in range(2 * int(FAULTS_S - 1)):
            checks: dict[str, Any] = {}
            for host in hosts:
                if rng.random() < 0.9:
                    after(count / 2 + rng.random() / 2, host.request, partial(_send_check, checks))
            after(count / 2 + 0.6 + rng.random() / 2, self._finish_init, rng.choice(hosts), checks)
        self._pass(FAULTS_S)

    def _finish_init(self, host: ReplicaHost, checks: dict[str, Any]) -> None:
        if checks:
            with contextlib.suppress(initialize.NotReady):
                self._requests.append(initialize.agreed_members(checks))
                host.request(partial(_send_init, self._requests[-1]))

    def _restore(self, *hosts: ReplicaHost) -> None:
        for host in hosts:
            host.disk.put(self._restores[host.name])

    def _start(self, hosts: _Hosts) -> None:
        for host in hosts:
            host.start_soon()

    def _wipe(self, hosts: _Hosts) -> None:
        """Stop the hosts, and empty their disks."""
        for host in hosts:
            host.disk.disarm()
            host.is_retired = False
            host.lose_disk(LOST_S)

    def _wipe_all(self) -> None:
        self._wipe(self._hosts)
        self._heal()
        self._served.clear()

    def _separate(self, some: _Hosts, others: _Hosts) -> None:
        for one in some:
            for other in others:
                self.network.rules.block([(one.name, other.name), (other.name, one.name)])

    def _heal(self) -> None:
        while blocked := self.network.rules.blocked():
            self.network.rules.unblock(blocked)

    def _pass(self, duration_s: float) -> None:
        self.scheduler.run(self.scheduler.now + duration_s)

    # Checks

    def _check_clusters(self) -> None:
        """Check invariants 1 and 2, now and periodically."""
        for host in self._hosts:
            if host.server is None:
                continue
            cluster = frozenset(host.server._engine._recovered.bootstrap.stored_identities.values())
            if len(cluster) > 1:  # a restored cluster has one initial member
                self._created.add(cluster)
            if host.server.frontend.is_serving:
                self._served.add(cluster)
            if len(self._created) > min(len(self._requests), 1):
                text = f"{host.name} has created a cluster {'again' if self._requests else 'without init'}"
                self.scheduler.fail(Violation("init creates one cluster", text))
            if len(self._served) > 1:
                self.scheduler.fail(Violation("one restore serves", f"{host.name} serves a second cluster"))
        self.scheduler.after(CHECK_EVERY_S, self._check_clusters)

    def _expect_full_cluster(self) -> None:
        """Check invariant 3."""
        for host in self._hosts:
            host.disk.disarm()
        self._start(self._hosts)
        self._wait_until(
            lambda: bool(self._serving()) and all(map(_is_full_member, self._hosts)),
            SETTLED_S,
            "all peers vote",
        )
        self._contenders.start()
        self._wait_until(lambda: self._contenders.grants > 0, SETTLED_S, "the lock is granted")
        self._contenders.stop()
        self._pass(1.0)


def _is_full_member(host: ReplicaHost) -> bool:
    return host.server is not None and is_voter(host) and bool(host.server.status()["ready"])


async def _send_check(checks: dict[str, Any], server: ReplicaServer) -> None:
    checks[server.config.name] = await server.frontend.admin.requests["init_check"](ignore_backups=False)


async def _send_init(members: dict[str, str], server: ReplicaServer) -> None:
    if server.fatal_error is None:
        await server.frontend.admin.requests["init"](members=members)
