"""A ReadIndex round asks only a quorum (`first_responders.py`), and an idle follower needs no turn for it."""

from collections.abc import Iterator
from unittest import mock

import pytest

from raftcoord.raft.first_responders import RACE_S
from tests.support.manual_cluster_fixtures import world
from tests.support.manual_world import World

TIMER_S = RACE_S + 0.001  # by then a timer for the end of the race has fired
STEP_S = 0.0005

each_size = pytest.mark.parametrize(("voters", "winners"), [("ABC", "C"), ("ABCD", "CD"), ("ABCDE", "DE")])
three_voters = pytest.mark.parametrize(("voters", "winners"), [("ABC", "C")])


def asked(cluster: World) -> str:
    """Return the followers to which a message from A is in flight."""
    return "".join(peer for peer in cluster.names[1:] if cluster.links["A", peer])


def wait(cluster: World, seconds: float) -> None:
    """Let time pass. Unlike `World.run`, this requests no turn, so only timers act."""
    cluster.advance(seconds)
    cluster.drain()


def race(cluster: World, first: str, round_trip_s: float = 0.0) -> None:
    """Run a round that asks every follower, and to which those in `first` respond first."""
    wait(cluster, TIMER_S)
    cluster["A"].read()
    assert asked(cluster) == "".join(cluster.names[1:])
    wait(cluster, round_trip_s)
    for peer in first:
        cluster.deliver_all("A" + peer)
    cluster.deliver_all()


@pytest.fixture
def cluster(voters: str, winners: str) -> Iterator[World]:
    """A leads, and `winners` have just responded first."""
    with world(voters) as running:
        running.elect("A")
        running.settle(0.5)
        race(running, winners)
        yield running


@each_size
def test_read_round_asks_only_the_first_responders(cluster: World, winners: str) -> None:
    responses = cluster["A"].read()
    assert asked(cluster) == winners
    cluster.deliver_all("A" + winners[1:])
    assert not responses
    cluster.deliver_all()
    assert responses
    wait(cluster, TIMER_S)
    assert not asked(cluster)


@each_size
@pytest.mark.parametrize("fault", ["stalls", "dies", "is cut off"])
def test_read_waits_only_one_race_for_a_failed_winner(
    cluster: World, voters: str, winners: str, fault: str
) -> None:
    failed, others = winners[0], voters.replace(winners[0], "")
    responses = cluster["A"].read()
    if fault == "dies":
        cluster.crash(failed)
    elif fault == "is cut off":
        cluster.isolate(failed, noticed=False)
    cluster.deliver_all(others)
    assert not responses
    wait(cluster, TIMER_S)
    cluster.deliver_all(others)
    assert responses

    for _ in range(3):  # later reads do not wait for it
        responses = cluster["A"].read()
        cluster.deliver_all(others)
        assert responses


@three_voters
def test_stall_is_noticed_again_when_the_next_winner_stalls(cluster: World) -> None:
    for stalled, healthy in "CB", "BC":
        race(cluster, stalled)
        responses = cluster["A"].read()
        assert asked(cluster) == stalled
        wait(cluster, TIMER_S)
        cluster.deliver_all("A" + healthy)
        assert responses
        cluster.deliver_all()


@three_voters
def test_deposed_leader_confirms_no_read_with_its_first_responder(cluster: World) -> None:
    cluster.cut("AB", noticed=False)
    responses = cluster["A"].read()
    cluster.elect("B", "BC")
    cluster.deliver_all()
    assert not responses
    assert not cluster["A"].is_leader


@pytest.mark.parametrize(("voters", "winners"), [("ABCD", "BC")])
def test_learner_wins_no_race(cluster: World) -> None:
    cluster["A"].engine._replication.set_members(voters=["C", "D"], learners=["B"])
    race(cluster, "BD")
    cluster["A"].read()
    assert asked(cluster) == "D"


@three_voters
def test_read_waits_only_one_race_for_a_winner_that_is_no_longer_a_voter(cluster: World) -> None:
    cluster["A"].engine._replication.set_members(voters=["B"], learners=["C"])
    responses = cluster["A"].read()
    cluster.deliver_all("AC")
    assert not responses
    wait(cluster, TIMER_S)
    cluster.deliver_all()
    assert responses


@each_size
def test_entries_and_the_commit_index_reach_every_follower(cluster: World, voters: str) -> None:
    cluster.write("A", b"value")
    assert asked(cluster) == voters[1:]
    cluster.deliver_all()
    cluster["A"].read()
    cluster.deliver_all()
    assert all(cluster[name].applied == [b"value"] for name in voters)


@each_size
def test_follower_that_lost_the_race_serves_reads_without_delay(cluster: World) -> None:
    cluster.write("A", b"value")
    cluster.deliver_all()
    follower = cluster["B"]
    cluster.loop.call_soon(follower.engine.follower_read_barrier, "read")
    follower.run()
    with mock.patch.object(follower.user.turns, "_serve") as serve:
        cluster.deliver_all()
    assert [read for call in serve.call_args_list for read in call.args[0].follower_reads] == [("read", True)]
    assert follower.applied == [b"value"]


def test_reads_postpone_no_heartbeat_of_a_follower_that_is_not_asked() -> None:
    with world(heartbeat_ms=5) as cluster:
        cluster.elect("A")
        cluster.settle(0.5)
        cluster["A"].read()
        cluster.deliver_all("AC")
        cluster.deliver_all()
        wait(cluster, 0.004)
        cluster["A"].read()
        assert asked(cluster) == "C"
        cluster.deliver_all()
        wait(cluster, 0.002)
        assert asked(cluster) == "BC"


@three_voters
@pytest.mark.parametrize("round_trip_s", [0.002, 0.004, 0.25])
def test_distant_followers_get_one_append_per_round(cluster: World, round_trip_s: float) -> None:
    race(cluster, "C", round_trip_s)
    for _ in range(4):
        responses = cluster["A"].read()
        wait(cluster, min(round_trip_s, 0.05))  # less than a heartbeat interval
        assert [len(cluster.links["A", peer]) for peer in "BC"] == [1, 1]
        cluster.deliver_all()
        assert responses


@three_voters
def test_unanswered_round_is_repeated_only_once(cluster: World) -> None:
    cluster["A"].read()
    for _ in range(8):
        wait(cluster, TIMER_S)
    assert [len(cluster.links["A", peer]) for peer in "BC"] == [1, 2]


@three_voters
def test_steady_reads_ask_the_other_follower_once_per_race(cluster: World) -> None:
    wait(cluster, TIMER_S)
    cluster.sent.clear()
    reads = round(4 * RACE_S / STEP_S)
    for _ in range(reads):
        cluster["A"].read()
        wait(cluster, STEP_S)
        cluster.deliver_all("AC")
        cluster.deliver_all()
    appends = {peer: cluster.sent["A", peer, "append_entries"] for peer in "BC"}
    assert appends["C"] == reads
    assert 4 <= appends["B"] <= 5


@three_voters
def test_stopped_engine_leaves_no_timer(cluster: World) -> None:
    cluster["A"].read()
    timer = cluster["A"].engine._replication.first_responders._timer
    assert timer._handle is not None
    cluster.crash("A")
    assert timer._handle is None


@three_voters
class TestIdleFollower:
    @pytest.fixture
    def turns(self, cluster: World) -> Iterator[mock.Mock]:
        engine = cluster["C"].engine
        with mock.patch.object(engine, "begin_turn", wraps=engine.begin_turn) as begin_turn:
            yield begin_turn

    def test_responds_without_a_turn(self, cluster: World, turns: mock.Mock) -> None:
        responses = cluster["A"].read()
        cluster.deliver_all()
        assert responses
        turns.assert_not_called()

    def test_acknowledges_nothing_before_its_sync(self, cluster: World) -> None:
        cluster.write("A", b"value")
        cluster["A"].read()
        was_synced = []
        cluster.on_send = lambda sender, *_: was_synced.append(not cluster[sender].journal.pending) or True
        with mock.patch.object(cluster, "drain"):  # both appends arrive before the next turn
            cluster.deliver("A", "C")
        cluster.drain()
        assert was_synced == [True, True]

    def test_takes_a_turn_for_housekeeping(self, cluster: World, turns: mock.Mock) -> None:
        for count in 1, 2:
            wait(cluster, cluster["C"].engine.config.heartbeat_ms / 1000 + 0.001)
            cluster.deliver_all()
            assert turns.call_count == count


@pytest.mark.parametrize(("voters", "winners"), [("A", ""), ("AB", "B")])
def test_no_timer_is_set_if_a_quorum_needs_every_replica(cluster: World) -> None:
    cluster["A"].read()
    assert cluster["A"].engine._replication.first_responders._timer._handle is None
