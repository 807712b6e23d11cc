"""Membership as a value: which requests operators may make, and the steps that the leader takes for each."""

import itertools
import random
from functools import partial

import pytest
from msgspec.structs import replace

from raftcoord.members.membership import (
    MEMBERS_MAX,
    REMOVED_MAX,
    REQUEST_IDS_MAX,
    VOTERS_MAX,
    Contact,
    ExpectedMember,
    Member,
    Membership,
    PeerView,
    RemovedMember,
    add_member,
    apply_once,
    has_quorum,
    initial_membership,
    move_member,
    next_membership,
    remove_member,
    replace_member,
)
from raftcoord.protocol.errors import RequestImpossible
from tests.support.hypothesis_profiles import examples

THREE = initial_membership({name: f"identity of {name}" for name in ("r1", "r2", "r3")})


def contact(name: str, identity: str = "new", address: str = "", data_dir: str = "") -> Contact:
    return Contact(name, identity, address or f"{name}:1", f"{name}:2", data_dir)


class Cluster:
    """A membership and the leader's view of it. `run` takes all pending steps."""

    def __init__(self, membership: Membership) -> None:
        self.now = membership
        self.down: set[str] = set()
        self.slow: set[str] = set()
        self.connected: dict[str, Contact] = {}
        self.lost: dict[str, Contact] = {}
        self.history = [membership]

    def order(self, change: partial[Membership]) -> None:
        self._follow(change(self.now))

    def _follow(self, following: Membership) -> None:
        before, after = set(self.now.voters), set(following.voters)
        assert len(before ^ after) <= 1, f"{before} and {after} have disjoint quorums"
        assert after, "no voters are left"
        self.now = following
        self.history.append(following)

    def meet(self, member: str, identity: str = "new", **contents: str) -> None:
        """Simulate a replica connecting."""
        self.connected[member] = contact(member.partition("~")[0], identity, **contents)
        self.run()

    def run(self) -> None:
        for _ in range(50):
            members = {member.id for member in self.now.members} | self.connected.keys()
            up = members - self.down
            sight = PeerView(
                reachable=up,
                caught_up=up - self.slow,
                connected={each: self.connected[each] for each in self.connected if each in up},
                wiped=self.lost,
            )
            following = next_membership(self.now, sight)
            if following is None or not has_quorum(following, up):
                return
            self._follow(following)
        pytest.fail("the membership changes do not terminate")


def test_joiner_is_promoted_to_voter_after_catching_up() -> None:
    cluster = Cluster(THREE)
    cluster.order(partial(add_member, name="r4", address="r4:1", learner=False))
    cluster.run()
    assert cluster.now.members == THREE.members, "the new replica has not connected yet"
    cluster.connected["r4~1"] = contact("r4")
    cluster.slow.add("r4~1")
    cluster.run()
    newcomer = cluster.now.find("r4~1")
    assert (newcomer.standing, newcomer.peer_address, newcomer.identity) == ("joining", "r4:1", "new")
    assert cluster.now.voters == ["r1", "r2", "r3"]
    cluster.slow.clear()
    cluster.run()
    assert cluster.now.voters == ["r1", "r2", "r3", "r4~1"]
    assert cluster.now.is_settled


def test_learner_is_never_promoted_to_voter() -> None:
    cluster = Cluster(THREE)
    cluster.order(partial(add_member, name="r4", address="r4:1", learner=True))
    cluster.meet("r4~1")
    assert cluster.now.voters == ["r1", "r2", "r3"]
    assert cluster.now.is_settled
    assert len(cluster.now.members) == 4


def test_member_add_admits_only_requested_name_and_address() -> None:
    cluster = Cluster(THREE)
    cluster.order(partial(add_member, name="r4", address="r4:1", learner=False))
    cluster.connected |= {"r5~1": contact("r5"), "r4~2": contact("r4", address="elsewhere:1")}
    cluster.run()
    assert cluster.now.members == THREE.members


@pytest.mark.parametrize("is_down", [False, True])
def test_member_replace_removes_old_voter_first_only_when_down(is_down: bool) -> None:
    cluster = Cluster(THREE)
    if is_down:
        cluster.down.add("r3")
    cluster.order(partial(replace_member, name="r3", address="h4:1"))
    cluster.run()
    cluster.meet("r3~1", address="h4:1")
    steps = [len(each.voters) for each in cluster.history]
    assert steps == ([3, 3, 3, 2, 3] if is_down else [3, 3, 3, 4, 3])
    assert cluster.now.voters == ["r1", "r2", "r3~1"]
    assert cluster.now.is_settled
    assert cluster.now.removed == (RemovedMember("r3", "identity of r3"),)


def _of(count: int, *, learners: int = 0) -> Cluster:
    """Return a cluster whose last member has lost its data directory and is down."""
    names = [f"r{number}" for number in range(1, count + learners + 1)]
    cluster = Cluster(initial_membership({name: f"identity of {name}" for name in names[:count]}))
    for name in names[count:]:
        cluster.order(partial(add_member, name=name, address=f"{name}:1", learner=True))
        cluster.connected[name] = contact(name, data_dir="/data")
    cluster.connected |= {
        name: contact(name, f"identity of {name}", data_dir="/data") for name in names[:count]
    }
    cluster.run()
    assert cluster.now.is_settled
    assert {member.folder for member in cluster.now.members} == {"/data"}
    cluster.down.add(names[-1])
    cluster.lost[names[-1]] = contact(names[-1], data_dir="/data")
    return cluster


def test_automatic_rejoin_replaces_member_with_lost_data_directory() -> None:
    cluster = _of(3)
    cluster.run()
    assert cluster.now.expected[0].replaces == "r3"
    cluster.meet("r3~1", data_dir="/data")
    assert cluster.now.voters == ["r1", "r2", "r3~1"]
    assert cluster.now.is_settled
    assert cluster.now.removed == (RemovedMember("r3", "identity of r3"),)


@pytest.mark.parametrize("has_taken_over", [False, True])
def test_automatic_rejoin_restarts_when_data_directory_is_lost_again(has_taken_over: bool) -> None:
    cluster = _of(3)
    cluster.run()
    cluster.connected["r3~1"] = contact("r3", "first", data_dir="/data")
    if has_taken_over:  # the old member was removed, and the new member is not a voter yet
        cluster.run()
        newcomer = cluster.now.find("r3~1")
        cluster.now = replace(
            cluster.now,
            members=tuple(
                replace(each, standing="joining") if each is newcomer else each
                for each in cluster.now.members
            ),
        )
    else:
        cluster.slow.add("r3~1")
        cluster.run()
    cluster.down.add("r3~1")
    cluster.slow.add("r3~1")
    cluster.lost["r3~1"] = contact("r3", "second", data_dir="/data")
    cluster.run()
    cluster.meet("r3~2", "second", data_dir="/data")
    assert cluster.now.voters == ["r1", "r2", "r3~2"]
    assert cluster.now.is_settled
    assert {former.id for former in cluster.now.removed} == {"r3", "r3~1"}


@pytest.mark.parametrize(
    "found",
    [
        contact("r3", data_dir="/other"),
        contact("r3", address="h4:1", data_dir="/data"),
        contact("r4", address="r3:1", data_dir="/data"),
        contact("r3"),
    ],
    ids=["another path", "another address", "another name", "an older release"],
)
def test_automatic_rejoin_is_skipped_when_path_address_or_name_differs(found: Contact) -> None:
    cluster = _of(3)
    cluster.lost["r3"] = found
    cluster.run()
    assert cluster.now.is_settled


def test_automatic_rejoin_in_two_voter_cluster_applies_only_to_learners() -> None:
    two = _of(2)
    two.down.clear()
    two.down.add("r2")
    assert next_membership(two.now, PeerView({"r1"}, {"r1"}, {}, two.lost)) is None
    learner = _of(2, learners=1)
    learner.run()
    assert [(each.name, each.standing) for each in learner.now.expected] == [("r3", "learner")]


def test_automatic_rejoin_handles_two_lost_data_directories() -> None:
    cluster = _of(5)
    cluster.down.add("r4")
    cluster.lost["r4"] = contact("r4", data_dir="/data")
    cluster.run()
    assert [each.replaces for each in cluster.now.expected] == ["r4", "r5"]
    cluster.meet("r5~1", data_dir="/data")
    cluster.meet("r4~1", data_dir="/data")
    assert cluster.now.voters == ["r1", "r2", "r3", "r4~1", "r5~1"]
    assert cluster.now.is_settled


def test_automatic_rejoin_waits_while_another_joiner_catches_up() -> None:
    cluster = _of(5)
    cluster.connected["r6~1"] = contact("r6")
    cluster.slow.add("r6~1")
    cluster.order(partial(add_member, name="r6", address="r6:1", learner=False))
    lost, cluster.lost = cluster.lost, {}
    cluster.run()
    cluster.lost = lost
    cluster.run()
    assert not cluster.now.expected
    cluster.slow.clear()
    cluster.run()
    assert [each.replaces for each in cluster.now.expected] == ["r5"]


@pytest.mark.parametrize(
    "order",
    [
        partial(add_member, name="r9", address="h9:1", learner=False),
        partial(replace_member, name="r2", address="r2:1"),
    ],
    ids=["add", "replace"],
)
def test_pending_member_change_does_not_block_automatic_rejoin(order: partial[Membership]) -> None:
    cluster = _of(3)
    cluster.order(order)
    cluster.run()
    assert cluster.now.expected[-1].replaces == "r3"
    cluster.meet("r3~1", data_dir="/data")
    assert cluster.now.voters == ["r1", "r2", "r3~1"]
    assert len(cluster.now.expected) == 1, "the request is still pending"


def test_retried_member_change_is_deduplicated_by_request_id() -> None:
    changes = [
        partial(apply_once, request_id=str(number), change=change)
        for number, change in enumerate(
            (
                partial(add_member, name="r4", address="r4:1", learner=False),
                partial(replace_member, name="r3", address="h4:1"),
                partial(move_member, name="r2", address="h5:1"),
                partial(remove_member, name="r2"),
            )
        )
    ]
    now = THREE
    for order in changes:
        now = order(now)
        assert order(now) == now
    cluster = Cluster(now)
    cluster.connected |= {"r4~1": contact("r4", "4"), "r3~1": contact("r3", "3", "h4:1")}
    cluster.run()
    assert cluster.now.voters == ["r1", "r3~1", "r4~1"]
    cluster.order(partial(remove_member, name="r4"))
    cluster.order(partial(add_member, name="r2", address="r2:1", learner=False))
    for order in changes:
        assert order(cluster.now) == cluster.now


def test_member_change_deduplication_keeps_newest_request_ids() -> None:
    now = THREE
    for number in range(REQUEST_IDS_MAX + 1):
        now = apply_once(
            now, request_id=str(number), change=partial(move_member, name="r1", address=f"h{number}:1")
        )
    assert len(now.orders) == REQUEST_IDS_MAX
    assert apply_once(now, request_id="1", change=partial(remove_member, name="r1")) == now


def test_pending_member_change_can_be_cancelled() -> None:
    now = add_member(THREE, name="r4", address="r4:1", learner=False)
    assert remove_member(now, name="r4") == THREE
    now = replace_member(THREE, name="r3", address="h4:1")
    assert remove_member(now, name="h4:1") == THREE
    assert replace_member(now, name="r3", address="h5:1").expected == (
        ExpectedMember(name="r3", peer_address="h5:1", standing="joining", replaces="r3"),
    )


def test_removed_member_identity_is_never_readmitted() -> None:
    gone = remove_member(THREE, name="r3")
    assert gone.voters == ["r1", "r2"]
    assert remove_member(gone, name="r3") == gone, "the command is idempotent"
    cluster = Cluster(gone)
    cluster.order(partial(add_member, name="r3", address="r3:1", learner=False))
    cluster.meet("r3~1", "identity of r3")
    assert cluster.now.voters == ["r1", "r2"]
    cluster.meet("r3~2", "another")
    assert cluster.now.voters == ["r1", "r2", "r3~2"]
    assert remove_member(cluster.now, name="r3").voters == ["r1", "r2"]


def refusal(change: partial[Membership], now: Membership = THREE) -> str:
    with pytest.raises(RequestImpossible) as caught:
        change(now)
    return str(caught.value)


def test_invalid_member_change_error_suggests_correct_command() -> None:
    text = refusal(partial(add_member, name="r3", address="h4:1", learner=False))
    assert "raftcoord member replace r3 --peer h4:1" in text
    awaited = add_member(THREE, name="r4", address="h4:1", learner=False)
    for change in (
        partial(replace_member, name="r3"),
        partial(add_member, name="r5", learner=True),
    ):
        text = refusal(partial(change, address="h4:1"), awaited)
        assert "h4:1 is already used by r4" in text
        assert "raftcoord member remove r4" in text
    move_member(awaited, name="r1", address="h4:1")  # two machines may swap addresses
    assert "there is no member 'r9'; the members are r1, r2, r3" in refusal(partial(remove_member, name="r9"))
    assert "only voter" in refusal(partial(remove_member, name="a"), initial_membership({"a": "1"}))
    cluster = Cluster(THREE)
    cluster.order(partial(replace_member, name="r3", address="h4:1"))
    cluster.connected["r3~1"] = contact("r3", address="h4:1")
    cluster.slow.add("r3~1")
    cluster.run()
    again = partial(replace_member, name="r3", address="h5:1")
    assert "raftcoord member remove r3~1" in refusal(again, cluster.now)
    assert remove_member(cluster.now, name="r3~1").voters == THREE.voters
    assert remove_member(cluster.now, name="r3").find("r3~1") is not None, (
        "an initial member's id is its name"
    )


def test_membership_limits_voters_members_and_removed_history() -> None:
    full = initial_membership({f"r{number}": str(number) for number in range(VOTERS_MAX)})
    assert "already has the maximum of 9 voters" in refusal(
        partial(add_member, name="x", address="x:1", learner=False), full
    )
    add_member(full, name="x", address="x:1", learner=True)
    replace_member(full, name="r1", address="x:1")
    learners = tuple(
        Member(id=f"l{n}", name=f"l{n}", identity=f"l{n}", standing="learner") for n in range(29)
    )
    crowd = replace(THREE, members=(*THREE.members, *learners))
    assert len(crowd.members) == MEMBERS_MAX
    assert "32 members" in refusal(partial(add_member, name="x", address="x:1", learner=True), crowd)
    now = THREE
    for number in range(REMOVED_MAX + 5):
        now = replace(now, members=(*THREE.members, Member(id=f"x{number}", name=f"x{number}", identity="")))
        now = remove_member(now, name=f"x{number}")
    assert len(now.removed) == REMOVED_MAX
    assert now.removed[-1].id == f"x{REMOVED_MAX + 4}"


def test_membership_records_addresses_advertised_by_members() -> None:
    cluster = Cluster(THREE)
    cluster.connected |= {name: contact(name) for name in ("r1", "r2", "r3")}
    cluster.run()
    assert [member.peer_address for member in cluster.now.members] == ["r1:1", "r2:1", "r3:1"]
    assert len(cluster.history) == 2, "one entry records everything that is known"
    cluster.connected["r2"] = contact("r2", address="new:1")
    cluster.run()
    assert cluster.now.find_by_name("r2").peer_address == "new:1"


@pytest.mark.parametrize("count", range(1, VOTERS_MAX + 1))
def test_quorums_always_intersect_and_exclude_non_voters(count: int) -> None:
    names = [f"r{number}" for number in range(count)]
    now = initial_membership(dict.fromkeys(names, ""))
    for size in range(count + 1):
        for group in map(set, itertools.combinations(names, size)):
            rest = set(names) - group
            assert has_quorum(now, group) == (len(group) > len(rest))
            assert not (has_quorum(now, group) and has_quorum(now, rest))
            assert has_quorum(now, {*group, "learner", "stranger"}) == has_quorum(now, group)


def test_membership_encoding_round_trips_and_rejects_garbage() -> None:
    now = remove_member(replace_member(THREE, name="r3", address="h4:1"), name="r2")
    assert Membership.decode(now.encode()) == now
    for junk in (b"", b"\x80\x80", b"\xc1", now.encode()[:-1], b"\x81\xa4more\x01"):
        with pytest.raises(ValueError):
            Membership.decode(junk)


def test_random_member_changes_under_failures_converge_safely() -> None:
    for seed in range(examples(300)):
        rng = random.Random(seed)
        cluster = Cluster(THREE)
        numbers = itertools.count()
        for _ in range(12):
            names = sorted({member.name for member in cluster.now.members})
            name, address = rng.choice([*names, "r7", "r8"]), f"h{rng.randrange(9)}:1"
            change = rng.choice(
                (
                    partial(add_member, name=name, address=address, learner=rng.random() < 0.2),
                    partial(replace_member, name=name, address=address),
                    partial(remove_member, name=name),
                    partial(move_member, name=name, address=address),
                )
            )
            members = [member.id for member in cluster.now.members]
            cluster.down = set(rng.sample(members, rng.choice((0, 0, 1))))
            try:
                following = change(cluster.now)
            except RequestImpossible:
                continue
            if has_quorum(following, set(members) - cluster.down):
                cluster.order(change)
            for each in cluster.now.expected:
                if rng.random() < 0.8:
                    identity = str(next(numbers))
                    cluster.connected[f"{each.name}~{identity}"] = contact(
                        each.name, identity, each.peer_address
                    )
            cluster.run()
        cluster.down.clear()
        cluster.run()
        assert not any(member.replaces or member.standing == "joining" for member in cluster.now.members), (
            seed
        )
        ids = [member.id for member in cluster.now.members]
        assert len(ids) == len(set(ids)), seed
