"""What the Raft checkers must reject, for the checks that no broken variant triggers."""

from pathlib import PurePosixPath
from typing import Any

import pytest

from raftcoord.peers import messages as m
from raftcoord.testing.world.faulty_disk import FaultyDisk
from simulator.checks.disk import check_no_torn_tail
from tests.simulation.fake_raft_cluster import Cluster, View, rejects


class TestLeaders:
    def test_raft_checker_rejects_two_leaders_in_one_term(self) -> None:
        cluster = Cluster()
        cluster.lead("a", 1)
        rejects("election safety", cluster.lead, "b", 1)

    def test_raft_checker_rejects_leader_missing_committed_entries(self) -> None:
        cluster = Cluster()
        cluster.lead("a", 1)
        cluster.write("ab", (2, 1), (3, 1))
        cluster.observe("a", commit_index=3)
        cluster.write("c", (2, 2), (3, 2), (4, 2))
        rejects("leader completeness", cluster.lead, "c", 3)


class TestLogMatching:
    def test_raft_checker_rejects_entry_changed_across_restart(self) -> None:
        cluster = Cluster()
        cluster.write("ab", (2, 1))
        rejects("log matching", cluster.restart, "b", [(b"", 1, 0), (b"changed", 2, 1)])


class TestCommitIsPermanent:
    def test_raft_checker_rejects_commit_with_gap_in_log(self) -> None:
        cluster = Cluster()
        cluster.write("abc", (2, 1))
        cluster.observe("a", commit_index=2)
        cluster.write("abc", (3, 1), (4, 1))
        cluster.views["b"].entries = cluster.views["b"].entries[-1:]
        rejects("commits are permanent", cluster.observe, "b", commit_index=4)


class TestDurableMajority:
    def test_raft_checker_rejects_commit_without_synced_quorum(self) -> None:
        cluster = Cluster()
        cluster.write("a", (2, 1))
        cluster.write("bc", (2, 1), sync=False)
        rejects("durable majority", cluster.observe, "a", commit_index=2)

    def test_raft_checker_rejects_commit_index_beyond_log(self) -> None:
        cluster = Cluster()
        cluster.write("abc", (2, 1))
        rejects("durable majority", cluster.observe, "a", commit_index=3)


class TestSyncBeforeSend:
    NAME = "sync before send"

    @pytest.mark.parametrize(("kind", "peer"), [(m.VOTE_REPLY, "b"), (m.VOTE_REQUEST, "c")])
    def test_raft_checker_rejects_vote_sent_before_fsync(self, kind: str, peer: str) -> None:
        cluster = Cluster()
        cluster.vote("a", 2, None)
        cluster.vote("a", 2, "b" if kind == m.VOTE_REPLY else "a", sync=False)
        rejects(self.NAME, cluster.send, "a", kind, peer, term=2)

    def test_raft_checker_rejects_acknowledgment_of_missing_entry(self) -> None:
        cluster = Cluster()
        cluster.vote("a", 1, None)
        body = {"next_node_idx": 3, "success": True, "reset": False}
        rejects(self.NAME, cluster.send, "a", m.APPEND_REPLY, **body)


class TestPreVote:
    NAME = "pre-vote before election"

    def _agree(self, cluster: Cluster, name: str, *, term: int = 2, granted: bool = True) -> None:
        cluster.vote(name, 1, None)
        cluster.send(name, m.PRE_VOTE_REPLY, "a", term=term, granted=granted)

    def _begin(self, cluster: Cluster, *, transfer: bool = False) -> None:
        cluster.vote("a", 2, "a")
        cluster.send("a", m.VOTE_REQUEST, term=2, transfer=transfer)

    @pytest.mark.parametrize("answer", [{"term": 1}, {"term": 3}, {"granted": False}], ids=str)
    def test_raft_checker_rejects_election_without_pre_vote_quorum(self, answer: dict[str, Any]) -> None:
        cluster = Cluster()
        self._agree(cluster, "c", **answer)
        rejects(self.NAME, self._begin, cluster)

    def _campaign(self, cluster: Cluster, *, asked: int, term: int) -> None:
        cluster.send("a", m.PRE_VOTE, term=asked)
        self._agree(cluster, "c", term=asked)
        cluster.vote("a", term, "a")
        cluster.checks.on_campaign(cluster.views["a"])
        for peer in "bc":
            cluster.send("a", m.VOTE_REQUEST, peer, term=term, transfer=False)

    def _restarted(self) -> Cluster:
        cluster = Cluster()
        cluster.vote("a", 1, None)
        cluster.restart("a")
        return cluster

    def test_raft_checker_accepts_skip_only_in_first_campaign(self) -> None:
        cluster = self._restarted()
        self._campaign(cluster, asked=2, term=50)
        rejects(self.NAME, self._campaign, cluster, asked=51, term=90)

    def test_raft_checker_rejects_skip_after_a_known_leader_or_in_a_new_cluster(self) -> None:
        cluster = self._restarted()
        cluster.checks.end_cold_start("a")
        rejects(self.NAME, self._campaign, cluster, asked=2, term=50)
        cluster = Cluster()
        cluster.vote("a", 1, None)
        rejects(self.NAME, self._campaign, cluster, asked=2, term=50)

    def test_raft_checker_rejects_skip_without_pre_vote_quorum(self) -> None:
        cluster = self._restarted()
        cluster.send("a", m.PRE_VOTE, term=2)
        cluster.vote("a", 50, "a")
        cluster.checks.on_campaign(cluster.views["a"])
        rejects(self.NAME, cluster.send, "a", m.VOTE_REQUEST, term=50, transfer=False)

    def test_raft_checker_rejects_cold_start_without_skip(self) -> None:
        rejects("a cold start skips terms", self._campaign, self._restarted(), asked=2, term=2)


class TestMonotonicity:
    NAME = "monotonic state"

    @pytest.mark.parametrize("what", [{"commit_index": 1}, {"term": 1}])
    def test_raft_checker_rejects_decreasing_term_or_commit_index(self, what: dict[str, int]) -> None:
        cluster = Cluster()
        cluster.write("abc", (2, 1))
        cluster.observe("a", commit_index=2, term=2)
        rejects(self.NAME, cluster.observe, "a", **what)

    def test_raft_checker_rejects_vote_lost_across_restart(self) -> None:
        cluster = Cluster()
        cluster.vote("a", 2, "b")
        view = View("a", 2, term=2, vote=None, entries=[(b"", 1, 0)])
        rejects(self.NAME, cluster.checks.on_recovered, view, 2, "b")

    def test_raft_checker_rejects_older_snapshot_after_restart(self) -> None:
        cluster = Cluster()
        cluster.write("abc", (2, 1), (3, 1))
        cluster.observe("a", snapshot_index=2, commit_index=2)
        cluster.restart("a", [(b"\x01", 2, 1), (b"3 of 1", 3, 1)], snapshot_index=2, snapshot_term=1)
        cluster.restart("a", [(b"\x01", 3, 1)], snapshot_index=3, snapshot_term=1)
        rejects(
            self.NAME,
            cluster.restart,
            "a",
            [(b"", 1, 0), (b"2 of 1", 2, 1)],
            snapshot_index=2,
            snapshot_term=1,
        )


class TestMatchIndexIsDurable:
    def test_raft_checker_rejects_match_index_on_conflicting_entry(self) -> None:
        cluster = Cluster()
        cluster.write("a", (2, 2))
        cluster.write("b", (2, 1))
        cluster.views["a"].counted = {"b": 2}
        rejects("replicated entries are durable", cluster.lead, "a", 2)


PATH = "/data/journal/1.log"


def _disk(contents: bytes) -> FaultyDisk:
    disk = FaultyDisk()
    disk.make_directory(str(PurePosixPath(PATH).parent))
    disk.put({PATH: contents})
    return disk


@pytest.mark.parametrize("at", [5, 6, 50, 99])
def test_torn_tail_checker_rejects_bytes_after_log_end(at: int) -> None:
    contents = bytearray(b"batch" + bytes(95))
    contents[at] = 1
    rejects("a torn tail is cut", check_no_torn_tail, "r1", _disk(bytes(contents)), {PATH: 5})


class TestRepairedReplica:
    """Replica a has synced entries up to (term 2, index 3) and a vote for b in term 2, and loses its log."""

    def restart(self, floor: tuple[int, int] | None, term: int, vote: str | None, cluster: Cluster) -> None:
        view = cluster.views["a"]
        view.entries, view.term, view.vote = view.entries[:1], term, vote
        was_damaged = cluster.checks.durable["a"].before_corruption is None  # only at the first restart
        cluster.checks.on_recovered(view, term, vote, vote_floor=floor, was_damaged=was_damaged)

    @pytest.fixture
    def cluster(self) -> Cluster:
        cluster = Cluster()
        cluster.vote("a", 2, "b")
        cluster.write("a", (2, 1), (3, 2))
        return cluster

    @pytest.mark.parametrize(("term", "vote"), [(2, "b"), (2, ""), (3, None)])
    def test_raft_checker_accepts_repaired_replica_with_full_vote_floor(
        self, term: int, vote: str | None, cluster: Cluster
    ) -> None:
        self.restart((2, 3), term, vote, cluster)

    @pytest.mark.parametrize(
        ("floor", "term", "vote"),
        [
            ((2, 2), 2, "b"),
            ((1, 9), 2, "b"),
            (None, 2, "b"),
            ((2, 3), 1, ""),
            ((2, 3), 2, None),
            ((2, 3), 2, "c"),
        ],
    )
    def test_raft_checker_rejects_repaired_replica_with_weaker_floor_or_vote(
        self, floor: tuple[int, int] | None, term: int, vote: str | None, cluster: Cluster
    ) -> None:
        rejects("monotonic state", self.restart, floor, term, vote, cluster)

    @pytest.mark.parametrize("floor", [(2, 2), None])
    def test_raft_checker_rejects_vote_floor_lowered_at_later_restart(
        self, floor: tuple[int, int] | None, cluster: Cluster
    ) -> None:
        self.restart((2, 3), 2, "", cluster)
        rejects("monotonic state", self.restart, floor, 2, "", cluster)
