"""The quorum rules outside Raft, with two to five voters: exactly a quorum suffices, and one fewer does not.

`raft/test_raft_quorums.py` has the rules that need a running engine.
"""

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord.admin.discovery import StatusResult, _credential_rejection
from raftcoord.admin.observer import ObserveError, RequestRefused
from raftcoord.client.net.handshake import permanent_rejection
from raftcoord.console.health import _has_lost_quorum, _is_quorum_unreachable
from raftcoord.machine import Machine
from raftcoord.members.diagnosis import _count
from raftcoord.members.membership import Contact, Member, Membership, can_auto_rejoin
from raftcoord.objects.kinds import KINDS
from raftcoord.peers.split_brain_guard import _awaited_peers, _rivals_have_quorum
from raftcoord.protocol.errors import Code
from raftcoord.protocol.quota import QuotaState
from raftcoord.server.health.agreed_clock import AgreedClock
from raftcoord.server.health.reports import Report
from raftcoord.server.leader.corruption_check import CorruptionChecker
from raftcoord.server.leader.quota import Quota
from raftcoord.storage.eligibility import Condition
from tests.support.manual_world import SimClock

QUORUMS = [("AB", 2), ("ABC", 2), ("ABCD", 3), ("ABCDE", 3)]
NOW_MS, HOUR_MS = 1_790_000_000_000, 3_600_000

each_size = pytest.mark.parametrize(("voters", "quorum"), QUORUMS)


def stand_in(**attributes: Any) -> Any:
    return SimpleNamespace(**attributes)


class Leader:
    """Stands in for the engine, the reports and the proposer of leader A."""

    is_ready_leader = has_room = True
    leader_term = 1

    def __init__(self, voters: str, reports: Mapping[str, Report]) -> None:
        self.voters = {name: name for name in voters}
        self.reports = reports
        self.proposed: list[str] = []

    def status(self) -> Any:
        return stand_in(members=lambda voters=False: self.voters, peers=[], applied_index=1)

    def all(self) -> Mapping[str, Report]:
        return self.reports

    def of_peers(self) -> Mapping[str, Report]:
        return {name: report for name, report in self.reports.items() if name != "A"}

    def update(self, **fields: Any) -> None:
        """Do nothing: the test sets the reports."""

    async def wait_for_all(self) -> None:
        """Do nothing: no more reports arrive."""

    async def apply(self, operation: object) -> tuple[int, int]:
        self.proposed.append(type(operation).__name__)
        return Code.OK, 1


# The leader


async def check_for_corruption(voters: str, digests: list[bytes]) -> list[str]:
    """Return what the leader proposes if the first voters report these digests, and the others are down."""
    reports = {voters[n]: Report(run=n + 1, compared=1, digest=digest) for n, digest in enumerate(digests)}
    leader: Any = Leader(voters, reports)
    checker = CorruptionChecker(
        engine=leader,
        proposer=leader,
        reports=leader,
        clock=SimClock(),
        metrics=stand_in(comparisons={"too_few": 0, "different": 0}),
        store_bytes=lambda: 0,
        every_s=0,
    )
    result = await checker.verify()
    assert result["majority"] == ("EndComparison" in leader.proposed)
    return list(leader.proposed)


@each_size
async def test_corruption_check_begins_only_with_a_quorum(voters: str, quorum: int) -> None:
    assert "BeginComparison" in await check_for_corruption(voters, [b"same"] * quorum)
    assert await check_for_corruption(voters, [b"same"] * (quorum - 1)) == []


@each_size
async def test_corruption_check_needs_a_quorum_of_equal_digests(voters: str, quorum: int) -> None:
    for count in quorum, quorum - 1:
        digests = [b"same"] * count + [name.encode() for name in voters[count:]]
        assert ("EndComparison" in await check_for_corruption(voters, digests)) == (count == quorum)


@each_size
def test_store_is_full_unless_a_quorum_of_disks_has_free_space(voters: str, quorum: int) -> None:
    for count, expected in (quorum, QuotaState.HAS_ROOM), (quorum - 1, QuotaState.FULL):
        leader: Any = Leader(voters, {name: Report(has_room=name in voters[:count]) for name in voters})
        quota = Quota(
            engine=leader,
            machine=Machine(KINDS),
            batcher=stand_in(),
            bootstrapper=stand_in(),
            reports=leader,
            clock=SimClock(),
            store_bytes_max=0,
        )
        quota._check_disks()
        assert quota._fullness() is expected


def agreed_clock(voters: str, clocks_ms: Mapping[str, int]) -> AgreedClock:
    """Return the agreed clock of leader A, once it has received these wall clocks."""
    leader: Any = Leader(voters, {name: Report(wall_ms=wall_ms) for name, wall_ms in clocks_ms.items()})
    agreed = AgreedClock(
        engine=leader,
        reports=leader,
        clock=SimClock(),
        wall_clock_ms=lambda: clocks_ms["A"],
        logged_ms=lambda: NOW_MS,
    )
    agreed.poll()
    return agreed


@each_size
def test_agreed_clock_needs_a_quorum_of_reports(voters: str, quorum: int) -> None:
    enough = agreed_clock(voters, dict.fromkeys(voters[:quorum], NOW_MS))
    assert (enough.bounds_ms(), enough.is_confirmed()) == ((NOW_MS, NOW_MS), True)
    too_few = agreed_clock(voters, dict.fromkeys(voters[: quorum - 1], NOW_MS))
    assert (too_few.bounds_ms(), too_few.is_confirmed()) == (None, False)


@each_size
@pytest.mark.parametrize("skewed_ms", [NOW_MS + HOUR_MS, NOW_MS - HOUR_MS], ids=["ahead", "behind"])
def test_only_a_quorum_of_clocks_overrules_the_logged_time(voters: str, quorum: int, skewed_ms: int) -> None:
    for count, expected_ms in (quorum, skewed_ms), (quorum - 1, NOW_MS):
        clocks_ms = dict.fromkeys(voters, NOW_MS) | dict.fromkeys(voters[:count], skewed_ms)
        assert agreed_clock(voters, clocks_ms).now_ms() == expected_ms


# Rejoin and restore


@each_size
def test_wiped_voter_rejoins_automatically_only_if_the_others_are_a_quorum(voters: str, quorum: int) -> None:
    members = tuple(Member(id=name, name=name, identity=name, folder="/data") for name in voters)
    others_are_quorum = len(voters[1:]) >= quorum
    wiped = Contact("A", "new identity", "", "", "/data")
    assert can_auto_rejoin(Membership(members=members), members[0], wiped) == others_are_quorum
    assert _count(voters) is (Condition.MANY_VOTERS if others_are_quorum else Condition.FEW_VOTERS)


def restored_directory(old_voters: str) -> Any:
    return stand_in(members={"A": "restored"}, owner=stand_in(older=[f"{name}:1" for name in old_voters]))


def is_awaiting_peers(directory: Any, *, planned: str, joined: str) -> bool:
    hellos = {f"{name}:1": stand_in(name=name, members=directory.members) for name in joined}
    return bool(_awaited_peers(directory, {name: f"{name}:1" for name in planned}, hellos))


@each_size
def test_restored_replica_waits_for_a_quorum_of_its_peers(voters: str, quorum: int) -> None:
    directory = restored_directory(old_voters="XYZ")
    assert not is_awaiting_peers(directory, planned=voters[1:], joined=voters[1:quorum])
    assert is_awaiting_peers(directory, planned=voters[1:], joined=voters[1 : quorum - 1])


@each_size
def test_restored_replica_waits_while_a_quorum_of_the_old_voters_is_missing(voters: str, quorum: int) -> None:
    directory, new_hosts = restored_directory(voters), "XYZ"  # enough for a quorum of the new cluster
    for missing in quorum, quorum - 1:
        joined = new_hosts + voters[missing:]
        assert is_awaiting_peers(directory, planned=new_hosts + voters, joined=joined) == (missing == quorum)


@each_size
@pytest.mark.parametrize("source", ["restored data", "rival's hello"])
def test_rivals_count_as_a_live_cluster_only_with_a_quorum(voters: str, quorum: int, source: str) -> None:
    is_known = source == "restored data"
    restored, reported = (voters, "XYZ") if is_known else ("XYZ", voters)
    for count in quorum, quorum - 1:
        rivals = {name: stand_in(sender=name, voters=reported) for name in voters[:count]}
        admission = stand_in(rivals=rivals, is_from_known_cluster=lambda hello: is_known)
        assert _rivals_have_quorum(restored_directory(restored), admission) == (count == quorum)


# Clients and operator tools


@each_size
def test_client_gives_up_only_if_a_quorum_rejects_it(voters: str, quorum: int) -> None:
    for count, expected in (quorum, Code.OTHER_CLUSTER), (quorum - 1, None):
        codes = [Code.OTHER_CLUSTER if name in voters[:count] else None for name in voters]
        assert permanent_rejection(codes) == expected


@each_size
def test_admin_gives_up_only_if_a_quorum_rejects_its_credential(voters: str, quorum: int) -> None:
    rejection = RequestRefused(Code.UNAUTHENTICATED, "unknown token")
    for count, expected in (quorum, rejection), (quorum - 1, None):
        results: dict[str, StatusResult] = dict.fromkeys(voters, ObserveError("no response"))
        results.update(dict.fromkeys(voters[:count], rejection))
        assert _credential_rejection(results) is expected


def leaderless_summary(voters: str, *, intact: int, others: Mapping[str, bool]) -> dict[str, Any]:
    """Return a status summary in which the first voters are intact, and the rest have the fields `others`."""
    rows = []
    for name in voters:
        peers = [{"name": peer, "standing": "voter"} for peer in voters if peer != name]
        row = {"name": name, "reachable": True, "formed": True, "standing": "voter", "peers": peers}
        rows.append(row if name in voters[:intact] else {"name": name, "peers": [], **others})
    return {"leader": None, "replicas": rows}


@each_size
def test_status_reports_an_unreachable_quorum(voters: str, quorum: int) -> None:
    down = {"reachable": False, "runs": False, "refused": False}
    assert not _is_quorum_unreachable(leaderless_summary(voters, intact=quorum, others=down))
    assert _is_quorum_unreachable(leaderless_summary(voters, intact=quorum - 1, others=down))


WIPED = {"reachable": True, "formed": False, "id": "new"}


@each_size
def test_status_reports_no_quorum_loss_while_a_quorum_has_data(voters: str, quorum: int) -> None:
    assert not _has_lost_quorum(leaderless_summary(voters, intact=quorum, others=WIPED))


@each_size
def test_status_reports_no_quorum_loss_for_unopened_data_directories(voters: str, quorum: int) -> None:
    assert not _has_lost_quorum(leaderless_summary(voters, intact=quorum - 1, others=WIPED | {"id": ""}))


@each_size
def test_status_reports_quorum_loss_if_too_few_voters_have_data(voters: str, quorum: int) -> None:
    assert _has_lost_quorum(leaderless_summary(voters, intact=quorum - 1, others=WIPED))
