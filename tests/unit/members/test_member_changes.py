"""Membership changes with full engines: members join, leave, move and replace each other."""

import asyncio
import logging
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord.members.membership import Contact, Membership, add_member, remove_member, replace_member
from raftcoord.members.membership import Member as MemberOf
from raftcoord.peers.handshake import Handshake
from raftcoord.protocol.errors import RequestImpossible
from raftcoord.raft.engine import RaftEngine
from raftcoord.raft.interface import NotLeaderError
from raftcoord.raft.member_changes import DOWN_AFTER_TIMEOUTS, MemberChanges
from raftcoord.storage.errors import FatalError
from tests.support.autojump_loop import let_pass, until
from tests.support.engine_cluster import Cluster, Member, cluster, unstarted
from tests.support.loopback import free_addresses
from tests.support.membership_helpers import SteadyLog, add, join, until_voter, until_voter_count


async def test_cluster_grows_from_one_to_five_members_and_shrinks_to_three() -> None:
    async with cluster("a", trailing_log_bytes=0, snapshot_log_entries=50) as running:
        await running.write(*(b"%d" % n for n in range(120)))
        for name in "bcde":
            await join(running, name, running["a"])
            await running.write(name.encode())
        await until_voter_count(running, 5)
        await running.agree()
        for name in "ab":
            await running.change(partial(remove_member, name=name))
            await running.write(b"without " + name.encode())
        await until(lambda: len(running.running) == 3)
        await until_voter_count(running, 3)
        await running.agree()
        leader = await running.leader()
        await leader.kill()
        await running.write(b"two of three are enough")


async def test_unexpected_joiner_status_names_member_add_or_replace_command(running: Cluster) -> None:
    await running.leader()
    newcomer = await running.member("d", running["a"].address)
    await until(lambda: "raftcoord member add d --peer" in newcomer.engine.status().missing[0])
    twin = await running.member("c", running["a"].address)
    await until(lambda: "raftcoord member replace c --peer" in twin.engine.status().missing[0])
    assert newcomer.address in newcomer.engine.status().missing[0]
    assert not newcomer.engine.status().formed


async def test_joiner_learns_membership_from_one_member_without_leader(
    running: Cluster,
) -> None:
    address = free_addresses(1)[0]
    await running.change(partial(add_member, name="d", address=address, learner=False))
    met, *others = running.members.values()
    committed = max(member.engine.status().commit_index for member in running.members.values())
    await until(lambda: met.engine.status().commit_index >= committed)  # or it would not admit the joiner
    for member in others:
        await member.kill()
    newcomer = running.members["d"] = Member("d", {"d": address}, join=(met.address,))
    await newcomer.start()
    await until(lambda: newcomer.engine.status().formed)
    status = newcomer.engine.status()
    assert status.standing is None, "it is not a member yet"
    assert [peer.name for peer in status.peers] == ["a", "b", "c"]
    assert met.config.client_address in newcomer.engine.client_addresses()


async def test_joiner_connects_after_bootstrap_member_was_removed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "raftcoord.peers.transport")
    async with cluster("a") as running:
        for name in "bc":
            newcomer = await join(running, name, running["a"])
        await running.change(partial(remove_member, name="a"))
        await join(running, "d", newcomer)
    assert "peer_up" in caplog.text
    assert "malformed" not in caplog.text


async def test_learner_replicates_log_but_never_votes_or_leads() -> None:
    async with cluster("a") as running:
        learner = await running.member("b", running["a"].address)
        await running.change(add("b", learner, learner=True))
        await running.write(b"1")
        await running.agree()
        assert learner.engine.status().standing == "learner"
        assert learner.engine.has_leader_contact
        with pytest.raises(ValueError, match="not one of the other voters"):
            await running["a"].engine.transfer_leadership("b")
        await learner.kill()
        await running.write(b"2")
        await learner.start()
        await running.agree()
        await running["a"].kill()
        await asyncio.sleep(1)
        assert not learner.engine.is_ready_leader
        assert learner.engine.status().term == 1


@pytest.mark.parametrize("starts", [1, 2])
async def test_unreachable_learner_does_not_block_new_voter(starts: int) -> None:
    """A data directory that has booted before needs a quorum of the voters, not of all members."""
    async with cluster("a") as running:
        learner = await running.member("b", running["a"].address)
        await running.change(add("b", learner, learner=True))
        await running.write(b"1")
        await running.agree()
        await learner.kill()
        newcomer = await running.member("c", running["a"].address)
        for _ in range(1, starts):
            await newcomer.kill()
            await newcomer.start()
        await running.change(add("c", newcomer))
        await until_voter(newcomer)


async def test_removed_member_stops_and_refuses_to_restart(running: Cluster) -> None:
    leader = await running.leader()
    await running.write(b"1")
    await running.change(partial(remove_member, name=leader.name))
    await until(lambda: leader.user.failures)
    assert "removed from its cluster" in str(leader.user.failures[0])
    await leader.engine.stop()
    with pytest.raises(FatalError, match="start it with an empty data directory, and run"):
        await leader.start()
    await running.write(b"2")
    away = (await running.followers())[0]
    await away.kill()
    await until(lambda: len(running.running) == 1)


async def test_member_removed_while_down_stops_after_restart(running: Cluster) -> None:
    away = (await running.followers())[0]
    await away.kill()
    await running.change(partial(remove_member, name=away.name))
    await running.write(b"1")
    await running.agree()  # a member that applied the removal later would notify it
    await let_pass(1)
    await away.start()
    await until(lambda: away.user.failures)
    assert "removed from its cluster" in str(away.user.failures[0])


async def test_member_removed_during_handshake_is_notified_after_connecting(
    running: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The peer hellos may predate the removal."""
    monkeypatch.setattr(Handshake, "reject_removed_peer", lambda handshake, profile: None)
    monkeypatch.setattr(Handshake, "apply_peer_claims", lambda handshake, profile: None)
    await test_member_removed_while_down_stops_after_restart(running)


def has_forgotten(member: Member, name: str) -> bool:
    replication, transport = member.engine._replication, member.engine._transport
    tables: list[dict[str, Any]] = [replication._boot_ids, replication._acked_before_restart]
    tables += [transport._attempts, transport._last_reason]
    return not any(name in table for table in tables)


async def test_peers_drop_connection_state_of_removed_member(running: Cluster) -> None:
    away = (await running.followers())[0]
    await running.write(b"1")
    await running.change(partial(remove_member, name=away.name))
    await until(lambda: away.user.failures)
    for member in running.running:
        await until(partial(has_forgotten, member, away.name))


async def test_member_replace_works_with_same_name_and_address(running: Cluster) -> None:
    lost = (await running.followers())[0]
    await running.write(b"1")
    await lost.kill()
    del running.members[lost.name]
    leader = await running.leader()
    wiped = Member(lost.name, {lost.name: lost.address}, join=(leader.address,))
    running.members["new"] = wiped
    await wiped.start()
    await until(lambda: "member replace" in wiped.engine.status().missing[0])
    await running.change(partial(replace_member, name=lost.name, address=lost.address))
    await until_voter(wiped)
    await until_voter_count(running, 3)
    await running.write(b"2")
    await running.agree()
    await wiped.kill()
    await lost.start()  # its old data directory is back after a repair
    await until(lambda: lost.user.failures)
    assert "removed from its cluster" in str(lost.user.failures[0])
    await lost.engine.stop()


async def test_member_replace_does_not_count_just_failed_voter_toward_quorum(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    frozen: list[RaftEngine] = []
    hear = RaftEngine.peer_message
    monkeypatch.setattr(RaftEngine, "peer_message", lambda self, *said: self in frozen or hear(self, *said))
    monkeypatch.setattr(MemberChanges, "_is_caught_up", lambda *_: bool(frozen))
    async with cluster() as running:
        lost, other = await running.followers()
        leader = await running.leader()
        await lost.kill()
        newcomer = await running.member(lost.name, leader.address)
        await running.change(partial(replace_member, name=lost.name, address=newcomer.address))
        await asyncio.sleep(DOWN_AFTER_TIMEOUTS * leader.config.election_timeout_ms / 1000)
        frozen.append(other.engine)  # without it, removing the lost member would leave no quorum
        await until(lambda: not leader.engine.is_ready_leader)
        await lost.start()
        await running.write(b"1")


async def test_member_replace_works_on_current_leader(running: Cluster) -> None:
    leader = await running.leader()
    other = (await running.followers())[0]
    newcomer = await running.member(leader.name, other.address)
    await running.change(partial(replace_member, name=leader.name, address=newcomer.address))
    await until(lambda: leader.user.failures)
    await running.write(b"1")
    await until_voter_count(running, 3)
    assert newcomer.engine.status().standing == "voter"


async def test_member_remove_is_rejected_if_quorum_would_be_lost(running: Cluster) -> None:
    first, second = await running.followers()
    await first.kill()
    await running.write(b"1")
    with pytest.raises(RequestImpossible, match=f"no response from {first.name}"):
        await running.change(partial(remove_member, name=second.name))
    await running.change(partial(remove_member, name=first.name))
    with pytest.raises(NotLeaderError):
        await second.engine.change_members(partial(remove_member, name="a"))
    await running.write(b"2")


async def test_cluster_reconnects_after_all_members_change_address(running: Cluster) -> None:
    await running.write(b"1")
    for member in running.members.values():
        await member.engine.stop()
    new = dict(zip("abc", free_addresses(3), strict=True))
    running["a"].move(new["a"])
    running["b"].move(new["b"], a=new["a"])
    running["c"].move(new["c"], b=new["b"])
    for member in running.members.values():
        await member.start()
    await running.write(b"2")
    await running.agree()
    await until(
        lambda: (
            {each.peer_address for each in running["c"].engine._recovered.membership_log.latest.members}
            == set(new.values())
        )
    )


async def test_bootstrap_tolerates_one_sided_wrong_peer_address() -> None:
    unused_address = free_addresses(1)[0]
    async with unstarted() as running:
        addresses = {name: member.address for name, member in running.members.items()}
        for name in "ac":
            running[name].move(addresses[name], **{**addresses, name: addresses[name], "b": unused_address})
        for member in running.members.values():
            await member.start()
        await until(lambda: all(member.engine.status().formed for member in running.running))
        await running.write(b"1")
        await running.agree()


async def test_bootstrap_status_names_missing_peer_and_connection_error() -> None:
    async with unstarted() as running:
        for name in "ab":
            await running[name].start()
        await until(lambda: len(running["a"].engine.status().missing) == 1)
        await until(lambda: "Connect" in running["a"].engine.status().missing[0])
        assert running["a"].engine.status().missing[0].startswith(f"c ({running['c'].address}): Connect")


@pytest.mark.parametrize("newcomers", ["d", "de", "def"])
def test_concurrent_joiners_do_not_starve_promotion_to_voter(newcomers: str) -> None:
    followers = "bc" + newcomers
    standings: dict[str, Any] = {
        each: "joining" if each in newcomers else "voter" for each in "a" + followers
    }
    members = tuple(
        MemberOf(id=each, name=each, identity=each, standing=as_) for each, as_ in standings.items()
    )
    now = [0.0]
    log = SteadyLog(followers)
    parts: Any = {
        "own": Contact("a", "a", "", ""),
        "membership_log": SimpleNamespace(index=0, newest=Membership(members=members)),
        "journal": log,
        "replication": log,
        "address_book": SimpleNamespace(peer_contacts={}, wiped_peers={}, has_wiped_peers=False),
        "clock": SimpleNamespace(now=lambda: now[0]),
        "transfer": None,
        "spawn": None,
        "version": lambda: 2,
        "may_heal": True,
        "heal_pause_s": 60.0,
    }
    changes = MemberChanges(own_id="a", timeout_s=0.5, **parts)
    for turn in range(100):
        now[0] += 0.0005
        log.answer(followers[turn % len(followers)], now[0])
        if changes.propose_next_change():
            break
    assert len(log.changes) == 1


async def test_member_remove_is_rejected_in_each_outage_and_accepted_afterwards(running: Cluster) -> None:
    away, other = await running.followers()
    removal = partial(remove_member, name=other.name)
    for _ in range(2):
        await running.write(b"value")
        await running.agree()
        await away.kill()
        with pytest.raises(RequestImpossible, match=f"no response from {away.name}"):
            await running.change(removal)
        await away.start()
    await running.change(removal)  # requested before the restarted voter has responded
    await until_voter_count(running, 2)


async def test_second_member_of_same_name_runs_until_its_own_removal(running: Cluster) -> None:
    leader, removed = await running.leader(), []
    for value in (b"first", b"second"):
        member = await join(running, "d", leader)
        await running.write(value)
        await running.agree()
        assert not member.user.failures
        await member.kill()
        await running.change(partial(remove_member, name="d"))
        removed.append(member)
    for member in removed:
        await member.start()
    await until(lambda: all(member.user.failures for member in removed))
    assert all("removed from its cluster" in str(member.user.failures[0]) for member in removed)


async def test_pending_member_changes_are_limited_in_each_burst(
    one: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftcoord.raft.member_changes.REQUESTS_MAX", 2)
    await one.leader()
    for _ in range(2):
        requests = [one.change(lambda current: current) for _ in range(3)]
        *accepted, refused = await asyncio.gather(*requests, return_exceptions=True)
        assert accepted == [None, None]
        assert "too many pending membership changes (limit 2)" in str(refused)
