"""After disaster recovery, only one of the old and new clusters serves, whichever old replicas return."""

from __future__ import annotations

import asyncio

import pytest
from autojump_loop import let_pass, until
from engine_cluster import Cluster, Member, cluster
from loopback import free_addresses
from msgspec.structs import replace

from raftcoord.backup.offline_reader import open_offline_replica
from raftcoord.backup.restore import create_data_directory
from raftcoord.members.membership import Membership, add_member
from raftcoord.runtime import Runtime
from raftcoord.storage.data_directory import Excluded
from raftcoord.testing.world.faulty_disk import FaultyDisk

PATH = "/data"
LONG_S = 20.0


async def recover(member: Member) -> FaultyDisk:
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
async def test_whoever_comes_back_is_sent_away_for_good(back: str) -> None:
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
            with pytest.raises(Excluded, match="start it with an empty data directory and --join"):
                await member.start()


async def test_later_members_send_them_away_as_well() -> None:
    async with cluster() as running:
        await lose_all(running)
        await recover(running["b"])
        old = running["a"]
        await running["b"].start()
        newcomer = Member("a", {"a": old.address}, join=(running["b"].address,))
        await running["b"].engine.change_members(lambda now: expecting_at(now, newcomer))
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


async def test_it_never_begins_if_a_majority_of_the_older_one_runs() -> None:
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


async def test_it_waits_for_those_who_may_just_restart() -> None:
    async with cluster() as running:
        await lose_all(running)
        await recover(running["b"])
        await running["a"].start()
        starting = asyncio.ensure_future(running["b"].start())
        await let_pass(2.0)
        await running["c"].start()
        with pytest.raises(Excluded, match="is still running"):
            await starting


async def test_a_copy_elsewhere_stops_nobody_and_nobody_stops_it() -> None:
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


async def test_without_a_secret_nobody_is_sent_away_for_good(caplog: pytest.LogCaptureFixture) -> None:
    async with cluster(secret="") as running:
        await lose_all(running)
        await recover(running["b"])
        await running["b"].start()
        await running["a"].start()
        await let_pass(LONG_S)
        assert running["a"].engine._failure is None
        assert "belongs to the cluster from which this cluster was restored: stop it" in caplog.text
        assert await running.leader() is running["b"]
