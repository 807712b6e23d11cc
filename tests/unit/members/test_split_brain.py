"""After disaster recovery, only one of the old and new clusters serves, whichever old replicas return."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from msgspec.structs import replace

from raftcoord.backup.offline_reader import open_offline_replica
from raftcoord.backup.restore import create_data_directory
from raftcoord.members.membership import Membership, add_member
from raftcoord.peers import peer_link
from raftcoord.runtime import Runtime
from raftcoord.storage.data_directory import Excluded
from raftcoord.testing.world.faulty_disk import FaultyDisk
from tests.support.autojump_loop import let_pass, until
from tests.support.engine_cluster import Cluster, Member, PartialNetwork, SlowValues, cluster, unstarted
from tests.support.loopback import free_addresses
from tests.support.membership_helpers import join, until_voter_count
from tests.support.moving_hosts import MovingHosts
from tests.support.rejoin_helpers import settled

pytestmark = pytest.mark.slow

PATH = "/data"
LONG_S = 20.0
SILENCE_S = 0.4  # the election timeout


async def recover(member: Member, peers: dict[str, str] | None = None) -> FaultyDisk:
    """Start a new cluster from a stopped member's data. Return the disk with its old data directory."""
    old, member.disk = member.disk, FaultyDisk()
    with open_offline_replica(old, PATH) as survivor:
        term, index = survivor.last
        values = [payload for _, payload in survivor.payloads()]
        await create_data_directory(
            runtime=Runtime(disk=member.disk),
            path=PATH,
            name=member.name,
            index=index,
            term=term,
            slices=(b"\x00" + value for value in values),
            predecessor=survivor.cluster,
            peers=peers,
        )
    return old


async def lose_all(running: Cluster) -> None:
    """Write a value, then cut the power to all replicas."""
    await running.write(b"before")
    await running.agree()
    for member in running.members.values():
        await member.kill()


def was_removed(member: Member) -> bool:
    return isinstance(member.engine._failure, Excluded)


@pytest.mark.parametrize("back", ["abc", "bac", "bca", "cba"])
async def test_recovered_cluster_permanently_evicts_returning_old_members(back: str) -> None:
    async with cluster() as running:
        await lose_all(running)
        await recover(running["b"])
        for name in back:
            await running[name].start()
            await let_pass(0.5)
        others = [running["a"], running["c"]]
        await until(lambda: all(map(was_removed, others)))
        assert await running.leader() is running["b"]
        await running.write(b"after")
        assert running["b"].values.applied == [b"before", b"after"]
        for member in others:
            await member.engine.stop()
            with pytest.raises(Excluded, match="start it with an empty data directory, and run"):
                await member.start()


async def test_member_added_after_recovery_also_evicts_old_members() -> None:
    async with cluster() as running:
        await lose_all(running)
        await recover(running["b"])
        old = running["a"]
        await running["b"].start()
        newcomer = Member("a", {"a": old.address}, join=(running["b"].address,))
        await running.change(lambda now: expecting_at(now, newcomer))
        await newcomer.start()
        running.members["a"] = newcomer
        await until(lambda: newcomer.engine.status().standing == "voter")
        running["b"].network.unreachable.add(running["c"].address)
        running["c"].network.unreachable.add(running["b"].address)
        await running["c"].start()
        await until(lambda: was_removed(running["c"]))
        await running.write(b"after")


def expecting_at(now: Membership, newcomer: Member) -> Membership:
    return add_member(now, name=newcomer.name, address=newcomer.address, learner=False)


async def test_recovered_replica_refuses_to_start_while_old_quorum_runs() -> None:
    async with cluster() as running:
        await lose_all(running)
        old = await recover(running["b"])
        await running["a"].start()
        await running["c"].start()
        await running.leader()
        await running.write(b"meanwhile")
        with pytest.raises(Excluded, match=r"is still running: a \(.*\), c \(.*\)\. A") as refused:
            await running["b"].start()
        assert "restore or recover again" in str(refused.value)
        await running["a"].kill()
        with pytest.raises(Excluded, match="is still running"):  # or it could start during an upgrade
            await running["b"].start()
        running["b"].disk = old
        await running["b"].start()
        await running.agree()


@asynccontextmanager
async def named_cluster(**hosts: str) -> AsyncIterator[Cluster]:
    """Yield a running cluster in which each member has the given host name, with one IP address."""
    async with unstarted() as running:
        for member in running.members.values():
            member.network = MovingHosts(**{host: [f"fd00:1::{name}"] for name, host in hosts.items()})
            peers = {name: running[name].address.replace("127.0.0.1", host) for name, host in hosts.items()}
            member.config = replace(member.config, peers=peers, listen=member.address)
            await member.start()
        yield running


async def test_restore_probation_finds_old_quorum_behind_silent_first_addresses() -> None:
    async with named_cluster(a="a", b="b", c="c") as running:
        await lose_all(running)
        await recover(running["b"])
        for name in "ac":
            running["b"].network.names[name].insert(0, f"fd00::{name}")
            running[name].network.live.remove("fd00:1::b")  # so that only the probes can find them
            await running[name].start()
        await running.write(b"meanwhile")
        with pytest.raises(Excluded, match=r"is still running: a \(.*\), c \(.*\)\. A"):
            await running["b"].start()


async def test_restart_roll_call_finds_restored_replica_behind_silent_first_address() -> None:
    async with named_cluster(a="localhost", b="localhost", c="localhost") as running:
        await lose_all(running)
        await recover(running["b"])
        await running["b"].start()
        others = [running["a"], running["c"]]
        for member in others:
            member.network.names["localhost"].insert(0, "fd00::b")
            await member.start()
        await until(lambda: all(map(was_removed, others)))
        assert not any(map(is_active, others))


async def test_recovery_probation_detects_old_quorum_that_is_still_restarting() -> None:
    async with cluster() as running:
        await lose_all(running)
        await recover(running["b"])
        await running["a"].start()
        starting = asyncio.ensure_future(running["b"].start())
        await let_pass(2.0)
        await running["c"].start()
        with pytest.raises(Excluded, match="is still running"):
            await starting


async def test_peers_that_never_voted_do_not_outweigh_partitioned_old_quorum() -> None:
    async with cluster() as running:
        await settled(running)
        await lose_all(running)
        restored, old = running["a"], [running["b"], running["c"]]
        # d and e are former learners, or new machines.
        peers = {**restored.config.peers, **dict(zip("de", free_addresses(2), strict=True))}
        await recover(restored, peers)
        running.members.update({name: Member(name, peers, join=(restored.address,)) for name in "de"})
        for one in old:
            for other in (restored, running["d"], running["e"]):
                one.network.unreachable.add(other.address)
                other.network.unreachable.add(one.address)
        for member in running.members.values():
            await member.start()
        await let_pass(8)
        assert any(member.engine.is_ready_leader for member in old)
        assert not any(running[name].engine.is_ready_leader for name in "ade")
        assert "a quorum of the old cluster" in restored.engine.status().missing[0]

        await running["b"].kill()
        restored.network.unreachable.remove(peers["b"])
        running.members["b"] = Member("b", peers, join=(restored.address,))
        await running["b"].start()
        await until(lambda: restored.engine.is_ready_leader)


async def test_recovered_copy_at_other_address_coexists_with_original_cluster() -> None:
    async with cluster() as running:
        await lose_all(running)
        old = await recover(running["b"])
        copy, running["b"].disk = running["b"].disk, old
        for member in running.members.values():
            await member.start()
        await running.leader()
        address = free_addresses(1)[0]
        tested = Member("b", {"b": address})
        tested.disk = copy
        await tested.start()
        try:
            await until(lambda: tested.engine.is_ready_leader)
            others = [running["a"], running["c"]]
            for member in running.members.values():  # they are given that address for b
                await member.kill()
                member.move(member.address, b=address)
            for member in others:
                member.config = replace(member.config, peers={**member.config.peers, "b": address})
                await member.start()
            await let_pass(LONG_S)
            assert tested.engine.is_ready_leader
            await running.write(b"after")
            assert running.running == others
        finally:
            await tested.engine.stop()


async def test_old_member_is_not_evicted_without_cluster_secret(caplog: pytest.LogCaptureFixture) -> None:
    async with cluster(secret="") as running:
        await lose_all(running)
        await recover(running["b"])
        await running["b"].start()
        await running["a"].start()
        await let_pass(LONG_S)
        assert running["a"].engine._failure is None
        assert "belongs to the cluster from which this cluster was restored: stop it" in caplog.text
        assert await running.leader() is running["b"]


# Roll call


class SlowNetwork(PartialNetwork):
    """A network on which connections to one address take `delay_s` to open."""

    def __init__(self, address: str, delay_s: float) -> None:
        super().__init__()
        self._address, self._delay_s = address, delay_s

    async def connect(self, factory: Any, host: str, port: int, **options: Any) -> tuple[Any, Any]:
        if f"{host}:{port}" == self._address:
            await asyncio.sleep(self._delay_s)
        return await super().connect(factory, host, port, **options)


def is_active(member: Member) -> bool:
    return member.engine._elections.is_active


@pytest.mark.parametrize("survivor", "abc")
async def test_returning_old_quorum_is_evicted_before_voting(survivor: str) -> None:
    async with cluster() as running:
        await lose_all(running)
        await recover(running[survivor])
        await running[survivor].start()
        others = [member for member in running.members.values() if member.name != survivor]
        for member in others:
            member.network = SlowNetwork(running[survivor].address, 0.75 * SILENCE_S)
            await member.start()
        await until(lambda: all(map(was_removed, others)))
        assert not any(map(is_active, others))


@pytest.mark.parametrize("survivor", "abc")
async def test_restart_roll_call_delays_voting_until_slow_handshake_finishes(
    survivor: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The survivor authenticates within the silence, but its eviction arrives only after that."""
    on_hello = peer_link.PeerLink._on_dialer_hello

    def slowly(link: Any, payload: bytes) -> None:
        if link.is_authenticated and link._handshake is running[survivor].engine._transport.handshake:
            asyncio.get_running_loop().call_later(2 * SILENCE_S, on_hello, link, payload)
        else:
            on_hello(link, payload)

    async with cluster() as running:
        await lose_all(running)
        await recover(running[survivor])
        await running[survivor].start()
        monkeypatch.setattr(peer_link.PeerLink, "_on_dialer_hello", slowly)
        others = [member for member in running.members.values() if member.name != survivor]
        for member in others:
            await member.start()
        await let_pass(1.5 * SILENCE_S)
        assert not any(map(was_removed, others))
        assert not any(map(is_active, others))
        await until(lambda: all(map(was_removed, others)))


async def test_restart_roll_call_dials_every_known_address() -> None:
    async with cluster() as running:
        await lose_all(running)
        await recover(running["a"])
        running["a"].move(free_addresses(1)[0])
        await running["a"].start()
        others = [running["b"], running["c"]]
        for member in others:  # their logs still have the old address, which refuses
            member.move(member.address, a=running["a"].address)
            await member.start()
        await until(lambda: all(map(was_removed, others)))
        assert not any(map(is_active, others))


@pytest.mark.parametrize("third", ["runs", "refuses", "is silent"])
async def test_restart_roll_call_is_delayed_only_by_unresponsive_member(third: str) -> None:
    async with cluster() as running:
        await running.write(b"before")
        await running["c"].kill()
        if third != "runs":
            await running["b"].kill()
        if third == "is silent":
            running["c"].network = SlowNetwork(running["b"].address, LONG_S)
        await running["c"].start()
        await let_pass(SILENCE_S / 8)
        assert is_active(running["c"]) == (third != "is silent")
        await let_pass(1.25 * SILENCE_S)
        assert is_active(running["c"])


# A second restore


def with_counter(counter: int, store: str = "store") -> SlowValues:
    values = SlowValues()
    values.lineage = (store, counter)
    return values


@asynccontextmanager
async def restored_twice() -> AsyncIterator[tuple[Member, list[Member]]]:
    """Yield a stopped second restore, and the two stopped voters that joined the first restore."""
    async with cluster("a") as running:
        await lose_all(running)
        first = running["a"]
        backup = await recover(first)
        await first.start(with_counter(1))
        others = [await join(running, name, first) for name in "bc"]
        await until_voter_count(running, 3)
        await lose_all(running)
        first.disk = backup
        await recover(first)
        yield first, others


async def test_second_restore_refuses_to_start_while_quorum_of_first_runs() -> None:
    async with restored_twice() as (second, others):
        for member in others:
            await member.start(with_counter(1))
        await let_pass(LONG_S)
        with pytest.raises(Excluded, match=r"still running: b \(.*\), c \("):
            await second.start(with_counter(2))
        assert not is_active(second)
        await until(lambda: any(member.engine.is_ready_leader for member in others))


async def test_old_quorum_returning_during_restore_probation_is_not_evicted() -> None:
    async with restored_twice() as (second, others):
        starting = asyncio.ensure_future(second.start(with_counter(2)))
        await let_pass(2.9)
        for member in others:
            await member.start(with_counter(1))
        with pytest.raises(Excluded, match="still running"):
            await starting
        await until(lambda: any(member.engine.is_ready_leader for member in others))


async def test_replicas_with_different_secret_do_not_block_restore() -> None:
    async with restored_twice() as (second, others):
        for member in others:
            member.config = replace(member.config, secret="another")
            await member.start(with_counter(1))
        await second.start(with_counter(2))
        await until(lambda: second.engine.is_ready_leader)


@pytest.mark.parametrize("running_count", [0, 1])
async def test_second_restore_evicts_members_of_first_restore(running_count: int) -> None:
    async with restored_twice() as (second, others):
        for member in others[:running_count]:
            await member.start(with_counter(1))
        await second.start(with_counter(2))
        for member in others[running_count:]:
            await member.start(with_counter(1))
        await until(lambda: all(map(was_removed, others)))
        assert not any(map(is_active, others[running_count:]))
        await until(lambda: second.engine.is_ready_leader)


@pytest.mark.parametrize(("store", "counter"), [("store", 3), ("store", 0), ("other", 1), ("", 1)])
async def test_restore_never_evicts_newer_or_unrelated_cluster(store: str, counter: int) -> None:
    async with restored_twice() as (second, others):
        await second.start(with_counter(2))
        for member in others:
            await member.start(with_counter(counter, store))
        await let_pass(LONG_S)
        assert not any(map(was_removed, others))


async def test_cluster_that_was_recovered_twice_evicts_members_of_original_cluster() -> None:
    async with cluster() as running:
        for _ in range(2):
            await lose_all(running)
            await recover(running["b"])
            running.acked.clear()  # `recover` leaves out the snapshot
            await running["b"].start()
        for name in "ac":
            await running[name].start()
        await until(lambda: was_removed(running["a"]) and was_removed(running["c"]))
        assert await running.leader() is running["b"]


async def test_half_of_old_voters_does_not_block_recovery() -> None:
    async with cluster("ab") as running:
        await settled(running)
        await lose_all(running)
        await recover(running["b"])
        await running["a"].start()
        await running["b"].start()
        await until(lambda: was_removed(running["a"]))
        assert await running.leader() is running["b"]


async def test_restart_of_recovered_replica_does_not_repeat_probation() -> None:
    """It has served, so giving way to the old quorum would lose acknowledged writes."""
    async with cluster() as running:
        await settled(running)
        await lose_all(running)
        await recover(running["b"])
        await running["b"].start()
        await running.write(b"after")
        await running["b"].kill()
        for name in "acb":
            await running[name].start()
        await until(lambda: was_removed(running["a"]) and was_removed(running["c"]))
        assert (await running.leader()).values.applied == [b"before", b"after"]
