"""Members that are down, wiped or killed at the worst moment: the cluster keeps running and loses nothing."""

import asyncio
from functools import partial

import pytest
from msgspec.structs import replace

from raftcoord.members.membership import remove_member, replace_member
from raftcoord.storage.data_directory import DataDirectoryError
from raftcoord.testing.world.faulty_disk import FaultyDisk
from tests.support.autojump_loop import let_pass, until
from tests.support.engine_cluster import Cluster, Member, cluster, unstarted
from tests.support.loopback import free_addresses
from tests.support.manual_cluster_fixtures import world
from tests.support.membership_helpers import add, join, until_voter


async def replaced(running: Cluster, old: Member) -> Member:
    """Replace a member with a new replica."""
    new = await running.member(old.name, (await running.leader()).address)
    await running.change(partial(replace_member, name=old.name, address=new.address))
    await until(lambda: old.user.failures)
    await until_voter(new)
    return new


async def test_returning_member_forms_quorum_with_member_added_in_its_absence(
    running: Cluster,
) -> None:
    away = (await running.followers())[0]
    await away.kill()
    old, other = (member for member in running.members.values() if member is not away)
    await replaced(running, old)
    await running.write(b"1")
    await other.kill()
    await away.start()
    await running.write(b"2")


async def test_returning_member_catches_up_after_all_other_members_were_replaced(running: Cluster) -> None:
    away = (await running.followers())[0]
    await away.kill()
    for old in [member for member in running.members.values() if member is not away]:
        await replaced(running, old)
    await running.write(b"1")
    await away.start()
    await running.agree()


async def test_removed_member_learns_of_removal_from_replacement_at_known_address(
    running: Cluster,
) -> None:
    """Otherwise it would wait indefinitely, because all the members that it knows are gone."""
    away = (await running.followers())[0]
    await away.kill()
    first, second = (member for member in running.members.values() if member is not away)
    newcomer = await running.member(away.name, first.address)
    await running.change(partial(replace_member, name=away.name, address=newcomer.address))
    await until_voter(newcomer)
    await second.kill()
    wiped = Member(second.name, {second.name: second.address}, join=(newcomer.address,))
    running.members["wiped"] = wiped
    await wiped.start()
    await running.change(partial(replace_member, name=second.name, address=second.address))
    await until_voter(wiped)
    await replaced(running, first)
    await first.kill()
    await away.start()
    await until(lambda: away.user.failures)
    assert "removed from its cluster" in str(away.user.failures[0])


async def test_bootstrap_succeeds_after_data_directory_is_wiped_midway() -> None:
    async with unstarted() as running:
        a, b, c = running.members.values()
        await a.start()
        await b.start()
        await until(lambda: len(b.engine.status().missing) == 1)
        await a.kill()
        a.disk = FaultyDisk()
        await a.start()
        await c.start()
        await running.write(b"1")
        await running.agree()


async def test_snapshot_taken_before_bootstrap_does_not_break_member_removal() -> None:
    async with unstarted() as running:
        a, b, c = running.members.values()
        await a.start()
        await b.start()
        await a.engine.snapshot()
        await b.engine.snapshot()
        await c.start()
        await running.write(b"1")
        away = next(member for member in (b, c) if not member.engine.is_ready_leader)
        await away.kill()
        await running.change(partial(remove_member, name=away.name))
        await away.start()
        await until(lambda: away.user.failures)  # it learns that it was removed


async def test_learner_without_leader_does_not_busy_loop() -> None:
    async with cluster("a") as running:
        learner = await running.member("b", running["a"].address)
        await running.change(add("b", learner, learner=True))
        await running.write(b"1")
        await running.agree()
        await running["a"].kill()
        await until(lambda: not learner.engine.has_leader_contact)
        before = learner.engine._elections.next_event_at()
        await asyncio.sleep(0)
        assert before > asyncio.get_running_loop().time()


async def restart_to_join(member: Member, address: str) -> None:
    """Restart a member with `join` added to its configuration."""
    await member.kill()
    member.config = replace(member.config, join=(address,))
    await member.start()


async def test_single_member_cluster_rejects_join_address_of_foreign_cluster() -> None:
    """Both clusters would grant the same locks to their clients."""
    async with cluster("a") as running, cluster("b") as others:
        await running.write(b"1")
        for _ in range(2):
            with pytest.raises(DataDirectoryError, match=r"belongs to its own cluster, .* remove `join`"):
                await restart_to_join(running["a"], others["b"].address)
        running["a"].config = replace(running["a"].config, join=())
        await running["a"].start()
        await running.write(b"2")


@pytest.mark.parametrize("gone", ["a", "b"])
async def test_last_remaining_member_starts_despite_stale_join_setting(gone: str) -> None:
    async with cluster("a") as running:
        first = running["a"]
        second = await join(running, "b", first)
        await restart_to_join(first, second.address)
        leaves, stays = (first, second) if gone == "a" else (second, first)
        await running.change(partial(remove_member, name=gone))
        await until(lambda: leaves.user.failures)
        await restart_to_join(stays, leaves.address)
        await running.write(b"1")
        await stays.engine.snapshot()
        await restart_to_join(stays, leaves.address)
        await running.write(b"2")


def test_rollback_detection_accepts_deposed_leader_that_crashed_during_catch_up() -> None:
    """A deposed leader is killed while catching up, after acknowledging some of the entries."""
    with world() as replicas:
        replicas.elect("C")
        replicas.settle(0.5)
        replicas.write("C", *(bytes([number]) * 400_000 for number in range(6)))
        replicas.settle(1)
        replicas.cut("AC", "BC")
        replicas.write("C", *(b"stale %d" % number for number in range(30)))
        replicas.run("C")
        replicas.crash("C")
        for leader in "BA":
            replicas.elect(leader, "AB")
            replicas.settle(0.5, "AB")
        replicas.write("A", b"new")
        replicas.settle(0.3, "AB")
        replicas.restart("C", "A")
        while replicas["A"].match_index("C") <= 2:
            replicas.run("A")
            replicas.deliver("A", "C", 1)
            replicas.deliver("C", "A")
            replicas.advance(0.11)
        replicas.crash("C")
        replicas.restart("C", "A", "B")
        replicas.settle(2)
        assert not replicas["C"].user.failures
        assert b"new" in replicas["C"].applied


async def test_bootstrap_succeeds_when_only_one_replica_reaches_all_peers() -> None:
    """The others learn about each other only from that replica, over existing connections."""
    async with unstarted() as running:
        for name, other in ("ac", "ca"):
            running[name].network.unreachable.add(running[other].address)
        for member in running.members.values():
            await member.start()
        async with asyncio.timeout(10):
            await until(lambda: all(each.engine._elections.is_active for each in running.running))
            await running.write(b"1")


async def test_moved_voter_is_discovered_through_learner_without_leader(running: Cluster) -> None:
    """The quorum needs both voters, and only a learner knows the second voter's new address."""
    learner = await running.member("l", running["a"].address)
    await running.change(add("l", learner, learner=True))
    await running.write(b"1")
    await running.agree()
    for name in "abc":
        await running[name].engine.stop()
    for name, address in zip("ab", free_addresses(2), strict=True):
        running[name].move(address)
    running["b"].network.unreachable.add(running["a"].address)
    await running["a"].start()
    await until(lambda: "a" in learner.engine._replication.connected)
    await running["b"].start()
    async with asyncio.timeout(10):
        await running.write(b"2")


async def test_leadership_loss_schedules_membership_recheck(running: Cluster) -> None:
    changes = (await running.leader()).engine._leadership.member_changes
    await until(lambda: changes.is_idle)
    changes.end_leadership()
    assert not changes.is_idle


async def crashed_before_first_entry(running: Cluster) -> Member:
    """Stop a learner, and return a joiner that completed its handshake and then crashed with an empty log."""
    learner = await running.member("l", running["a"].address)
    await running.change(add("l", learner, learner=True))
    await running.write(b"1")
    await running.agree()
    await learner.kill()
    joiner = await running.member("j", running["a"].address)
    joiner.engine._handlers.clear()
    await running.change(add("j", joiner))
    await until(lambda: joiner.engine.status().formed)
    assert joiner.engine.status().last_index <= 1
    await joiner.kill()
    return joiner


async def test_joiner_that_crashed_with_empty_log_becomes_voter_while_learner_is_down() -> None:
    async with cluster("a") as running:
        joiner = await crashed_before_first_entry(running)
        await joiner.start()
        await until_voter(joiner)


async def test_joiner_with_empty_log_reports_missing_members() -> None:
    async with cluster() as running:
        joiner = await crashed_before_first_entry(running)
        await running["b"].kill()
        await running["c"].kill()
        await joiner.start()
        await let_pass(5)
        (waiting_for,) = joiner.engine.status().missing
        assert all(f" {name}" in waiting_for for name in ("b: ", "c: ", "l~"))


async def test_returning_learner_catches_up_after_all_voters_were_replaced() -> None:
    async with cluster("a") as running:
        learner = await running.member("l", running["a"].address)
        await running.change(add("l", learner, learner=True))
        await running.write(b"1")
        await running.agree()
        await learner.kill()
        await replaced(running, running["a"])
        await learner.start()
        await running.write(b"2")
        await running.agree()
