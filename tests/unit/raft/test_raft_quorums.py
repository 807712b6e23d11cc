"""Raft's quorum rules with two to five voters: exactly a quorum suffices, and one voter fewer does not.

Every `member add` passes through an even number of voters, where half of them are not a quorum. The first
voter is always A, so `voters[1:count]` are the peers that form a group of `count` with A.
"""

import asyncio
from collections.abc import Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord.backup.offline_reader import read_data_directory
from raftcoord.backup.recover import compare_replicas
from raftcoord.members.membership import Contact, Member, Membership, remove_member
from raftcoord.raft.interface import Role
from raftcoord.raft.member_changes import MemberChanges
from tests.support.manual_cluster_fixtures import world
from tests.support.manual_world import Fate, World
from tests.support.membership_helpers import SteadyLog

pytestmark = pytest.mark.parametrize(("voters", "quorum"), [("AB", 2), ("ABC", 2), ("ABCD", 3), ("ABCDE", 3)])

STEP_S = 0.15
STEPS = 4  # together longer than the election timeout


@pytest.fixture
def cluster(voters: str) -> Iterator[World]:
    with world(voters, joined=False) as running:
        running.join()
        yield running


def exchange(cluster: World, peers: str) -> None:
    """Deliver A's messages to `peers`, and their responses to A."""
    for peer in peers:
        cluster.deliver("A", peer)
        cluster.deliver(peer, "A")
    cluster.run("A")


def test_pre_vote_and_vote_each_need_a_quorum(cluster: World, voters: str, quorum: int) -> None:
    too_few, last = voters[1 : quorum - 1], voters[quorum - 1]
    cluster.holds_elections = False
    cluster.campaign("A")
    for before, after in (Role.FOLLOWER, Role.CANDIDATE), (Role.CANDIDATE, Role.LEADER):
        exchange(cluster, too_few)
        assert cluster["A"].core.role is before
        exchange(cluster, last)
        assert cluster["A"].core.role is after


def test_commit_and_read_each_need_a_quorum(cluster: World, voters: str, quorum: int) -> None:
    too_few, last = voters[1 : quorum - 1], voters[quorum - 1]
    cluster.elect("A", voters[:quorum])
    [write] = cluster.write("A", b"value")
    exchange(cluster, too_few)
    assert write.fate is Fate.OPEN
    exchange(cluster, last)
    assert write.is_acked

    responses = cluster["A"].read()
    exchange(cluster, too_few)
    assert responses == []
    exchange(cluster, last)
    assert responses == [[b"value"]]


def test_follower_read_needs_a_round_unless_two_voters_are_a_quorum(
    cluster: World, voters: str, quorum: int
) -> None:
    cluster.elect("A", voters[:quorum])
    replication = cluster["A"].engine._replication
    assert replication.forms_quorum_with("B") == (quorum == 2)
    assert not replication.forms_quorum_with("not a voter")


@pytest.mark.parametrize("contact", ["responses", "signs of life"])
def test_leader_steps_down_without_a_quorum(cluster: World, voters: str, quorum: int, contact: str) -> None:
    cluster.elect("A", voters[:quorum])
    if contact == "responses":  # they also count as signs of life, which would hide a miscount
        cluster["A"].engine._replication._has_live_quorum = lambda since: False  # type: ignore[method-assign]
    for count in quorum, quorum - 1:
        for _ in range(STEPS):
            cluster.advance(STEP_S)
            cluster.run("A")
            for peer in voters[1:count]:
                if contact == "responses":
                    cluster.deliver("A", peer)
                else:
                    cluster.loop.call_soon(cluster[peer].engine.peer_message_part, "A")
                    cluster.run(peer)
                cluster.deliver(peer, "A")
        assert cluster["A"].is_leader == (count == quorum)


def test_status_reports_quorum_loss(cluster: World, voters: str, quorum: int) -> None:
    waiting_for = partial(cluster["A"].engine._configuration.waiting_for, has_leader=False)
    cluster.cut(*("A" + peer for peer in voters[quorum:]))
    assert waiting_for() == []
    cluster.cut("AB")
    [need] = waiting_for()
    assert need.startswith("a quorum of voters; B: ")


def test_restarted_replica_needs_a_quorum_to_confirm_its_boot_id(
    cluster: World, voters: str, quorum: int
) -> None:
    cluster.crash("A")
    cluster.restart("A", *voters[1 : quorum - 1])
    cluster.run("A")
    assert not cluster["A"].engine._elections.is_active
    cluster.join("A" + voters[quorum - 1])
    cluster.run("A")
    assert cluster["A"].engine._elections.is_active


def test_recovery_is_lossless_only_with_a_quorum_of_data_directories(
    cluster: World, voters: str, quorum: int
) -> None:
    replicas = tuple(read_data_directory(cluster[name].disk, "/data") for name in voters[:quorum])
    assert compare_replicas(replicas).has_all_acknowledged_writes
    assert not compare_replicas(replicas[:-1]).has_all_acknowledged_writes


@pytest.mark.parametrize("change", ["promotion", "removal"])
async def test_membership_change_needs_a_quorum_of_the_new_voters(
    voters: str, quorum: int, change: str
) -> None:
    members = [Member(id=name, name=name, identity=name) for name in voters]
    if change == "promotion":
        members[-1] = Member(id=voters[-1], name=voters[-1], identity=voters[-1], standing="joining")
    else:
        members.append(Member(id="X", name="X", identity="X"))
    log = SteadyLog("".join(member.id for member in members[1:]))
    stand_ins: dict[str, Any] = {
        "membership_log": SimpleNamespace(index=0, newest=Membership(members=tuple(members))),
        "journal": log,
        "replication": log,
        "address_book": SimpleNamespace(peer_contacts={}, wiped_peers={}),
        "clock": SimpleNamespace(now=lambda: 0.0),
        "transfer": None,
        "spawn": None,
    }
    changes = MemberChanges(
        own_id="A",
        own=Contact("A", "A", "", ""),
        timeout_s=1.0,
        version=lambda: 2,
        may_heal=False,
        heal_pause_s=0.0,
        **stand_ins,
    )
    if change == "removal":
        request = asyncio.create_task(changes.request(partial(remove_member, name="X")))
        await asyncio.sleep(0)
        request.cancel()  # the request stays queued
        log.heard_at["X"] = 0.1  # does not count
    for count in quorum - 1, quorum:
        log.heard_at.update(dict.fromkeys(voters[1:count], 0.1))
        assert changes.propose_next_change() == (count == quorum)
