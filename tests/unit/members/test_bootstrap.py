"""Bootstrap from existing state is all-or-nothing, and bootstrapping alone never causes a split brain."""

import asyncio
import contextlib
import errno
import random
from collections.abc import AsyncIterator, Iterator
from functools import partial

import pytest
from msgspec.structs import replace

from raftcoord.backup.offline_reader import open_offline_replica
from raftcoord.backup.restore import create_data_directory
from raftcoord.members.bootstrap import OBJECTION_PERIOD_S
from raftcoord.members.membership import add_member, remove_member
from raftcoord.runtime import Runtime
from raftcoord.storage.data_directory import DataDirectory, DataDirectoryError
from raftcoord.storage.errors import FatalError
from raftcoord.storage.snapshot.store import SnapshotStore
from raftcoord.testing.world.faulty_disk import FaultyDisk, PowerFailure
from tests.support.autojump_loop import let_pass, until
from tests.support.engine_cluster import Cluster, Member, cluster, unstarted
from tests.support.loopback import free_addresses
from tests.support.manual_world import Fate
from tests.support.membership_helpers import add, until_voter

PATH = "/data"
OLD = [b"old %d" % number for number in range(300)]


def slices() -> Iterator[bytes]:
    return (b"\x00" + value for value in OLD)


def is_voter(member: Member) -> bool:
    return member.engine.status().standing == "voter"


def is_told_to_join(member: Member) -> bool:
    return f"raftcoord member add {member.name} --peer" in str(member.engine.status().peers)


async def bootstrap_from_state(disk: FaultyDisk, name: str = "a") -> str:
    return await create_data_directory(
        runtime=Runtime(disk=disk),
        path=PATH,
        name=name,
        index=700,
        term=9,
        slices=slices(),
        segment_bytes=1 << 16,
    )


async def test_cluster_bootstrapped_from_state_survives_power_loss() -> None:
    cluster = Cluster("a")
    member = cluster["a"]
    identity = await bootstrap_from_state(member.disk)
    for round_ in range(3):
        member.disk.lose_power(random.Random(round_))
        await member.start()
        await cluster.write(b"new %d" % round_)
        assert member.values.applied == OLD + [b"new %d" % number for number in range(round_ + 1)]
        status = member.engine.status()
        assert (status.identity, status.term, status.snapshot_index) == (identity, 10 + round_, 700)
        assert status.last_index > 700
        await member.kill()


async def test_empty_replicas_do_not_auto_join_restored_cluster() -> None:
    async with unstarted() as cluster:
        await bootstrap_from_state(cluster["a"].disk)
        for name in "bca":
            await cluster[name].start()
        leader = await cluster.leader()
        assert leader is cluster["a"]
        assert (await leader.user.outcome(b"new"), leader.values.applied) == (Fate.ACKED, [*OLD, b"new"])
        for name in "bc":  # they try to bootstrap their own cluster
            await until(partial(is_told_to_join, cluster[name]))
            assert not cluster[name].engine.status().formed


async def test_members_added_after_restore_are_voters_in_offline_recovery() -> None:
    async with unstarted("a") as cluster:
        await bootstrap_from_state(cluster["a"].disk)
        await cluster["a"].start()
        for name in "bc":
            newcomer = await cluster.member(name, cluster["a"].address)
            change = partial(add_member, name=name, address=newcomer.address, learner=False)
            await cluster.change(change)
            await until(partial(is_voter, newcomer))
        await cluster.write(b"new")
        await cluster.agree()
        assert cluster["a"].values.applied == [*OLD, b"new"]
    for member in cluster.members.values():
        with open_offline_replica(member.disk, PATH) as survivor:
            assert [voter.partition("~")[0] for voter in survivor.voters] == ["a", "b", "c"]
            assert survivor.id in survivor.voters


def test_restore_rejects_nonempty_data_directory_unchanged() -> None:
    disk = FaultyDisk()
    asyncio.run(bootstrap_from_state(disk))
    disk.kill()
    before = disk.contents()
    with pytest.raises(DataDirectoryError, match="already holds a replica's data: choose a new directory"):
        asyncio.run(bootstrap_from_state(disk))
    assert disk.contents() == before


def test_restore_is_atomic_under_power_loss_at_any_step() -> None:
    complete = refused = 0
    disk = FaultyDisk()
    asyncio.run(bootstrap_from_state(disk))
    for after in range(len(disk.operations) + 1):
        disk = FaultyDisk()
        disk.fail(PowerFailure(), after=after)
        with contextlib.suppress(PowerFailure):
            asyncio.run(bootstrap_from_state(disk))
        disk.lose_power(random.Random(after))
        try:
            directory = DataDirectory.open(disk=disk, rng=Runtime().rng, path=PATH, name="a")
        except DataDirectoryError:
            refused += 1
            continue
        if directory.members is None:  # only leftovers that any replica removes at startup
            names = disk.list_directory(directory.journal_directory) + disk.list_directory(
                directory.snapshot_directory
            )
            assert all(name.endswith(".tmp") for name in names)
            continue
        store = SnapshotStore.open(disk=disk, directory=directory.snapshot_directory)
        assert list(store.read()) == list(slices())
        complete += 1
    assert complete
    assert refused > 10


def test_restore_can_be_retried_after_disk_error() -> None:
    disk = FaultyDisk()
    asyncio.run(bootstrap_from_state(disk))
    kinds = [kind for kind, _ in disk.operations]
    refused = 0
    for after in range(kinds.index("lock"), len(kinds)):
        disk = FaultyDisk()
        disk.fail_with(errno.ENOSPC, after=after)
        with pytest.raises(FatalError, match="No space left on device"):
            asyncio.run(bootstrap_from_state(disk))
        try:
            asyncio.run(bootstrap_from_state(disk))
        except DataDirectoryError:  # the identity file was written, but may not be durable
            assert disk.exists(f"{PATH}/identity")
            refused += 1
        disk.kill()
        assert DataDirectory.open(disk=disk, rng=Runtime().rng, path=PATH, name="a").members
    assert refused <= 1


# A replica that bootstraps a cluster alone.


@contextlib.asynccontextmanager
async def grown() -> AsyncIterator[tuple[Cluster, Member, list[Member]]]:
    """A cluster that a bootstrapped alone, and that b and c then joined."""
    async with cluster("a") as running:
        await running.write(b"before")
        others = []
        for name in "bc":
            other = await running.member(name, running["a"].address)
            await running.change(add(name, other))
            await until_voter(other)
            others.append(other)
        yield running, running["a"], others


async def wipe_and_restart(member: Member) -> None:
    """Wipe the data directory and restart with the same command line."""
    await member.kill()
    member.disk = FaultyDisk()
    member.config = replace(member.config, found=False, heal=False)  # otherwise it would rejoin automatically
    await member.start()


def partition(member: Member, others: list[Member]) -> None:
    for other in others:
        other.network.unreachable.add(member.address)


def heal_partition(others: list[Member]) -> None:
    for other in others:
        other.network.unreachable.clear()


async def test_peer_with_wrong_secret_cannot_stop_bootstrapped_replica() -> None:
    """A peer that claims to be a member but does not know the secret is ignored."""
    async with grown() as (_running, a, others):
        for other in others:
            await other.kill()
        await wipe_and_restart(a)
        await until(lambda: a.engine.is_ready_leader)
        for other in others:
            other.config = replace(other.config, secret="another")
            await other.start()
        await let_pass(20)
        assert a.engine.is_ready_leader
        assert not a.user.failures


async def test_split_brain_guard_does_not_stop_cluster_that_added_members() -> None:
    async with grown() as (running, a, others):
        partition(a, others)
        await wipe_and_restart(a)
        await until(lambda: a.engine.is_ready_leader)
        newcomer = await running.member("d", a.address)
        await a.engine.change_members(add("d", newcomer))
        await until_voter(newcomer)
        heal_partition(others)
        await let_pass(20)
        assert not a.user.failures
        for member in (a, newcomer):
            await member.engine.stop()


async def test_split_brain_guard_does_not_stop_restored_cluster() -> None:
    async with grown() as (_running, a, others):
        await a.kill()
        a.disk = FaultyDisk()
        await bootstrap_from_state(a.disk)
        await a.start()
        await until(lambda: a.engine.is_ready_leader)
        await let_pass(20)
        assert a.engine.is_ready_leader
        assert others[0].engine._transport.last_error("a")


async def test_removed_member_can_bootstrap_new_cluster() -> None:
    async with grown() as (running, a, others):
        await running.change(partial(remove_member, name="a"))
        await until(lambda: bool(a.user.failures))
        await wipe_and_restart(a)
        await until(lambda: a.engine.is_ready_leader)
        await let_pass(20)
        assert not a.user.failures
        assert any(other.engine.is_ready_leader for other in others)


@pytest.mark.parametrize("found_at_once", [True, False])
async def test_single_replica_bootstrap_waits_objection_period_only_on_first_start(
    found_at_once: bool,
) -> None:
    loop = asyncio.get_running_loop()
    async with unstarted("a", found=found_at_once) as running:
        a = running["a"]
        for waits, bootstrapped in ((not found_at_once, ("a",)), (False, ())):
            began = loop.time()
            await a.start()
            assert bool(a.engine.status().missing) == waits
            await until(lambda: a.engine.is_ready_leader)
            took_s = loop.time() - began
            assert (OBJECTION_PERIOD_S <= took_s < OBJECTION_PERIOD_S + 1) if waits else took_s < 1
            assert a.engine.status().founded == bootstrapped
            await running.write(b"1")
            await a.kill()


async def test_bootstrap_succeeds_after_crashes_during_objection_period() -> None:
    async with unstarted("a", found=False) as running:
        for _ in range(3):
            await running["a"].start()
            await let_pass(OBJECTION_PERIOD_S / 2)
            assert not running["a"].engine.is_ready_leader
            await running["a"].kill()
        await running["a"].start()
        await running.write(b"1")


async def test_multi_member_cluster_rejects_join_address_of_foreign_cluster() -> None:
    async with cluster("ab") as running, cluster("x") as others:
        await running.write(b"1")
        for member in running.members.values():
            await member.kill()
        for member in running.members.values():
            member.config = replace(member.config, join=(others["x"].address,))
            with pytest.raises(DataDirectoryError, match=r"belongs to its own cluster, .* remove `join`"):
                await member.start()
        # A replica that has moved may know only another member's new address.
        (address,) = free_addresses(1)
        running["b"].move(address)
        for member, known in ((running["a"], address), (running["b"], running["a"].address)):
            member.config = replace(member.config, join=(known,))
            await member.start()
        await running.write(b"2")
