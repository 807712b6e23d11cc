"""Leader election: when a replica campaigns, pre-votes, and leadership transfer."""

import sys
from collections.abc import Iterator
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord.members.membership import Membership
from raftcoord.peers import messages as m
from raftcoord.raft.elections import Elections
from raftcoord.raft.interface import EngineConfig, NotLeaderError, Role
from raftcoord.raft.timeouts import ElectionTimeouts
from tests.support.manual_cluster_fixtures import world
from tests.support.manual_replica import SeededRng
from tests.support.manual_world import SimClock, World, body_of, kind_of


@pytest.fixture
def three() -> Iterator[World]:
    with world() as running:
        yield running


def expire(running: World, name: str) -> None:
    running[name].set_election_deadline(running.clock.time_s - 0.01)
    running[name].run()


def kinds(running: World, sender: str, receiver: str) -> list[str]:
    return [kind_of(message) for message in running.links[sender, receiver]]


def test_1_term_increases_only_after_pre_vote_quorum(three: World) -> None:
    expire(three, "A")
    assert kinds(three, "A", "B") == [m.PRE_VOTE]
    assert three["A"].term == 0
    expire(three, "A")
    assert three["A"].term == 0
    three.deliver("A", "B")
    assert three["B"].term == 0, "a pre-vote must not change the receiver's term"
    three.deliver("B", "A")
    expire(three, "A")
    assert three["A"].term == 1
    assert m.VOTE_REQUEST in kinds(three, "A", "C")


def test_1_isolated_replica_repeats_pre_vote_without_increasing_term(three: World) -> None:
    three.isolate("A", noticed=False)
    for _ in range(100):
        three.advance(0.3)
        expire(three, "A")
    assert three["A"].term == 0
    assert three["A"].engine.status().counters["pre_votes_started"] > 20


def test_1_pre_vote_rejection_propagates_newer_term(three: World) -> None:
    expire(three, "A")
    reply = {"type": m.PRE_VOTE_REPLY, "term": 1, "granted": False}
    three["A"].receive("B", {"term": 7, "epoch": 0, "number": 0, "echo": None, "body": reply})
    assert three["A"].term == 7
    assert three["A"].core.leader is None


def granted(running: World, sender: str, receiver: str) -> list[bool]:
    return [
        body_of(message)["granted"]
        for message in running.links[sender, receiver]
        if kind_of(message) == m.PRE_VOTE_REPLY
    ]


def test_pre_vote_is_rejected_while_leader_is_alive(three: World) -> None:
    three.elect("A")
    expire(three, "C")
    three.deliver("C", "B")
    three.deliver("C", "A")
    assert granted(three, "B", "C") == [False]
    assert granted(three, "A", "C") == [False]
    assert three["A"].term == 1


def test_simultaneous_pre_votes_are_tie_broken_by_name(three: World) -> None:
    three.cut("AC", "BC")
    expire(three, "A")
    expire(three, "B")
    three.deliver("A", "B")
    assert granted(three, "B", "A") == [True]
    three.deliver("B", "A")
    assert granted(three, "A", "B") == [False]


def test_2_no_election_starts_before_bootstrap_completes() -> None:
    with world(joined=False) as running:
        running.join("AB")
        running.holds_elections = False
        running.settle(5)
        assert [replica.term for replica in running.replicas.values()] == [0, 0, 0]
        assert not running.sent
        running.join("AC", "BC")
        running.settle(1, step_s=0.02)
        assert len(running.leaders()) == 1


def test_5_each_rollback_to_the_same_disk_images_gets_its_own_term(three: World) -> None:
    three.elect("A")
    images, terms = {name: three[name].disk_state() for name in "AB"}, [three["A"].term]
    three.crash("C")
    for _ in range(3):
        for name, image in images.items():
            three.crash(name)
            three[name].set_disk_state(image)
        three.restart("A")
        three.restart("B", "A")
        three.elect("A")
        terms.append(three["A"].term)
    assert terms[0] == 1
    assert all(later - earlier > 1000 for earlier, later in pairwise(sorted(terms)))


def test_5_only_the_first_campaign_skips_terms(three: World, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "raftcoord.raft.elections")
    three.elect("A")
    three.restart_all()
    three.candidacy("A", "ABC")
    term = three["A"].term
    assert term > 1000
    assert f"election_started term={term} " in caplog.text
    three.isolate("A")  # its vote requests are lost
    three.join()
    three.elect("A")
    assert three["A"].term == term + 1


def test_5_failovers_of_a_rolling_restart_add_one_term_each(three: World) -> None:
    three.elect("A")
    for term, (old, new) in enumerate(("AB", "BA", "AC", "CB"), start=2):
        three.crash(old)
        three.elect(new)
        three.restart(old, *three.alive)
        three.settle(0.3)
        assert [three[name].term for name in "ABC"] == [term] * 3


def test_5_restarted_follower_does_not_depose_the_leader(three: World) -> None:
    three.elect("A")
    for _ in range(2):
        three.crash("C")
        three.restart("C", "B")
        expire(three, "C")
        three.settle(0.3)
        assert three["C"].engine.status().counters["pre_votes_started"]
        three.join()
        three.settle(0.3)
        assert (three.leaders(), three["C"].term) == (["A"], 1)


def test_5_sole_voter_skips_no_terms() -> None:
    with world("A") as alone:
        for term in (1, 2, 3):
            alone.elect("A")
            assert alone["A"].term == term
            alone.restart_all()


def test_leader_disconnect_triggers_fast_election(three: World) -> None:
    three.elect("A")
    three.write("A", b"value")
    three.settle(0.3)
    three.holds_elections = False
    three.crash("A")
    began = three.clock.time_s
    while not three.leaders():
        three.advance(0.005)
        three.run()
        three.deliver_all()
        assert three.clock.time_s - began < 0.4, "no faster than waiting for the election timeout"
    assert three["B"].applied == [b"value"]


def test_fast_election_succeeds_when_voter_notices_leader_crash_late(three: World) -> None:
    three.elect("A")
    three.settle(0.3)
    three.holds_elections = False
    three.cut("AB")
    three.advance(0.001)
    three.run()
    three.deliver_all()  # B has requested pre-votes, and C hears from the leader
    assert three.leaders() == ["A"]
    three.crash("A")
    for _ in range(6):
        three.run()
        three.deliver_all()
    assert three.leaders() == ["B"]


def test_fast_election_skips_candidate_with_shorter_log(three: World) -> None:
    three.elect("A")
    three.settle(0.3)
    three.holds_elections = False
    three.on_send = lambda _sender, receiver, _message: receiver != "B"
    three.write("A", b"value")
    three.run("A")
    three.deliver("A", "C")
    three.run("C")
    three.on_send = lambda *_message: True
    three.crash("A")
    three.advance(0.001)
    for _ in range(3):
        three.run()
        three.deliver_all()
    three.advance(0.001)
    for _ in range(6):
        three.run()
        three.deliver_all()
    assert three.leaders() == ["C"]


def test_leadership_transfer_completes_without_waiting_for_timeout(three: World) -> None:
    three.elect("A")
    engine = three["A"].engine
    task = three.loop.create_task(engine.transfer_leadership("C"))
    began = three.clock.time_s
    for _ in range(6):
        three.run()
        three.deliver_all()
    assert three.leaders() == ["C"]
    assert three.clock.time_s == began
    assert three.loop.run_until_complete(task)


def test_leadership_transfer_waits_for_target_to_catch_up(three: World) -> None:
    three.elect("A")
    three.write("A", b"early")
    task = three.loop.create_task(three["A"].engine.transfer_leadership("C"))
    three.drain()
    three.deliver("A", "B")
    three.deliver("B", "A")
    assert m.TIMEOUT_NOW not in kinds(three, "A", "C")
    (late,) = three.write("A", b"late")
    for _ in range(6):
        three.run()
        three.deliver_all()
    assert three.leaders() == ["C"]
    assert three["C"].applied == [b"early"]
    assert not late.is_acked
    assert len(late.answers) == 1
    assert three.loop.run_until_complete(task)


def test_leadership_transfer_to_unresponsive_target_is_aborted(three: World) -> None:
    three.elect("A")
    three.on_send = lambda _sender, receiver, _message: receiver != "C"
    three.write("A", b"value")
    task = three.loop.create_task(three["A"].engine.transfer_leadership("C"))
    three.settle(3)
    assert task.done()
    assert not three.loop.run_until_complete(task)
    assert three.leaders() == ["A"]
    (write,) = three.write("A", b"after")
    three.settle(0.3)
    assert write.is_acked


def test_cancelled_leadership_transfer_also_fails_concurrent_request(three: World) -> None:
    three.elect("A")
    three.on_send = lambda _sender, receiver, _message: receiver != "C"
    three.write("A", b"value")
    engine = three["A"].engine
    first, second = (three.loop.create_task(engine.transfer_leadership("C")) for _ in range(2))
    three.run()
    first.cancel()
    three.run()
    assert second.done()
    assert not second.result()
    (write,) = three.write("A", b"after")
    three.settle(0.3)
    assert write.is_acked


def test_leadership_transfer_rejects_non_leader_and_invalid_target(three: World) -> None:
    three.elect("A")

    def transfer(name: str, target: str) -> Any:
        return three.loop.run_until_complete(three[name].engine.transfer_leadership(target))

    with pytest.raises(NotLeaderError):
        transfer("B", "A")
    with pytest.raises(ValueError):
        transfer("A", "Z")
    with pytest.raises(ValueError):
        transfer("A", "A")


def test_timeout_now_from_non_leader_is_ignored(three: World) -> None:
    """Only the leader may transfer leadership, and C merely claims to be the leader."""
    three.elect("A")
    term = three["B"].term
    body = {"type": m.TIMEOUT_NOW, "term": term}
    three["B"].receive("C", {"term": term, "epoch": 0, "number": 0, "echo": None, "body": body})
    three["B"].run()
    assert three["B"].term == term


@pytest.mark.parametrize("centre", "ABC")
def test_partial_partition_elects_only_replica_that_reaches_quorum(centre: str) -> None:
    with world("ABCDE") as running:
        running.elect("D")
        running.write("D", b"x")
        running.settle(0.5)
        running.holds_elections = False
        for name in "ABC":
            running[name].set_election_deadline(running.clock.time_s + 0.3)
        running.cut("".join(name for name in "ABC" if name != centre))
        running.crash("D")
        running.crash("E")
        for _ in range(1000):
            running.clock.time_s += 0.004
            running.drain(4)
            for link in sorted(running.links):
                running.deliver(*link)
            if running.leaders():
                break
        assert running.leaders() == [centre]


def test_commit_index_advance_cost_is_independent_of_old_term_entries(three: World) -> None:
    """Otherwise the leader would repeatedly consider its followers unresponsive and step down."""
    three.elect("A")
    three.settle(0.3)
    engine = three["A"].engine
    journal, replication = engine._journal, engine._replication
    calls: list[int] = []
    for _ in range(2):
        for _ in range(1000):
            journal.append(b"x")
        engine._core._SyncObj__setCurrentTerm(journal.term + 1, None)
        replication._progress["B"].match_index = journal.last_index
        before = journal.commit_index
        calls.append(0)

        def count(*event: Any) -> None:
            calls[-1] += 1

        sys.setprofile(count)
        replication.advance_commit_index()
        sys.setprofile(None)
        assert journal.commit_index == before
    assert calls[1] < calls[0] + 20 < 500
    journal.append(b"of this term")
    replication._progress["B"].match_index = journal.last_index
    replication.advance_commit_index()
    assert journal.commit_index == journal.last_index


@pytest.mark.parametrize(
    ("what_happened", "is_granted"),
    [
        ("it has not asked", True),
        ("it asks", False),
        ("its attempt is over", True),
        ("it asked, then heard a leader, and has lost it", True),
        ("it asked for an earlier term", True),
    ],
)
def test_pre_vote_is_rejected_only_during_own_pre_vote_round(what_happened: str, is_granted: bool) -> None:
    """Otherwise no leader is elected until it requests pre-votes again, which may never happen."""
    clock = SimClock()
    asked: list[str] = []

    journal: Any = SimpleNamespace(last_term=4, last_index=9, applied_index=9)
    promise: Any = SimpleNamespace(durable_mark=None, last_entry=(0, 0))
    runtime: Any = SimpleNamespace(clock=clock, rng=SeededRng("A"))
    outbox: Any = SimpleNamespace(put=lambda peer, body: asked.append(peer))
    core: Any = SimpleNamespace(
        role=Role.FOLLOWER,
        leader=None,
        term=4,
        fast_election_until=0.0,
        timeouts=ElectionTimeouts(1.0, 4),
        transfer_requested=False,
        clear_transfer=lambda: None,
        set_voters=lambda voters: None,
    )
    config = EngineConfig(name="A", data_dir="/data", peers={}, client_address="", election_timeout_ms=1000)
    elections = Elections("A", config, runtime, core, journal, promise, outbox, boot_id="0")
    elections.set_voters("ABC")
    elections.is_active = True
    if what_happened != "it has not asked":
        assert not elections.may_campaign()
        assert asked == ["B", "C"]
    match what_happened:
        case "its attempt is over":
            clock.time_s += 1.0
        case "it asked, then heard a leader, and has lost it":
            core.leader = "C"
            elections.record_leader_contact(committed=9)
            core.leader = None
        case "it asked for an earlier term":
            core.term += 1
    assert elections.grants_pre_vote("B", core.term + 1, (4, 9)) == is_granted


@pytest.mark.parametrize("voters", ["BC", "BCD", "B"])
@pytest.mark.parametrize("role", list(Role))
def test_voter_set_change_ends_candidacy_but_not_leadership(three: World, role: Role, voters: str) -> None:
    core = three["A"].core
    if role is Role.LEADER:
        three.elect("A")
    elif role is Role.CANDIDATE:
        expire(three, "A")
        three.deliver("A", "B")
        three.deliver("B", "A")
        expire(three, "A")
    assert core.role is role
    core.set_voters(voters)
    has_ended = role is Role.CANDIDATE and voters != "BC"
    assert core.role is (Role.FOLLOWER if has_ended else role)


@pytest.mark.parametrize(
    ("knowing", "views", "takes_part"),
    [
        ("", {}, False),
        ("B", {}, True),
        ("XY", {}, False),
        ("XY", {"X": "AXY"}, True),
        ("X", {"X": "AXY"}, True),
        ("X", {"X": "AXYZ"}, False),
        ("XY", {"X": "XY"}, False),  # according to X, A is not a member
        ("B", {"X": "AXYZ"}, True),
    ],
)
def test_restarted_replica_activates_with_quorum_of_own_or_peer_membership(
    three: World, knowing: str, views: dict[str, str], takes_part: bool
) -> None:
    """All other members may have been replaced while A was down, so no peer that it knows would ever
    reply.
    """
    three.crash("A")
    three.restart("A")
    engine = three["A"].engine
    engine._configuration.address_book.voter_views.update(
        {sender: frozenset(view) for sender, view in views.items()}
    )
    for peer in knowing:
        engine._recovered.boot_history.record_confirmation(peer)
    three.run("A")
    assert engine._elections.is_active == takes_part


@pytest.mark.parametrize(
    ("knowing", "hinted", "voters", "takes_part"),
    [
        ("XY", "XYZ", "WXYZ", False),  # A replaces W at the same address, so it has no hint for W
        ("XYZ", "XYZ", "WXYZ", True),
        ("LMX", "LMXYZ", "XYZ", False),  # L and M are learners
        ("XY", "LMXYZ", "XYZ", True),
        ("BC", "BCXYZ", "BCXYZ", False),  # the cluster has grown beyond the voters in A's log
        ("L", "L", "", False),  # A has met only another joiner
    ],
)
def test_restarted_joiner_needs_quorum_of_voters_not_of_known_addresses(
    three: World, knowing: str, hinted: str, voters: str, takes_part: bool
) -> None:
    three.crash("A")
    three.restart("A")
    configuration, recovered = three["A"].engine._configuration, three["A"].engine._recovered
    others = tuple(member for member in recovered.membership_log.latest.members if member.id != "A")
    recovered.membership_log.latest = Membership(members=others)
    configuration.address_book.add_hints({peer: f"{peer}:7788" for peer in hinted})
    configuration.address_book.voter_views["X"] = frozenset(voters)
    for peer in knowing:
        recovered.boot_history.record_confirmation(peer)
    configuration.maybe_activate()
    assert three["A"].engine._elections.is_active == takes_part
