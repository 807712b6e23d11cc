"""The peer handshake: admission, address discovery and replay protection."""

import random

import msgpack
import pytest
from msgspec.structs import replace

from raftcoord import __version__
from raftcoord.members.address_book import REPLICAS_MAX, AddressBook
from raftcoord.members.admission import Admission
from raftcoord.members.bootstrap import Bootstrap
from raftcoord.members.membership import initial_membership, replace_member
from raftcoord.members.membership_log import encode_membership_entry
from raftcoord.members.peer_hello import NAMES_MAX, PEER_VERSION
from raftcoord.peers.handshake import NONCE_BYTES, Handshake, PeerHello, PeerRejected, parse_hello
from raftcoord.protocol.frames import FrameError
from raftcoord.runtime import MonotonicClock
from raftcoord.runtime.tls import NO_FILES, Certificate
from raftcoord.storage.boot_history import BootHistory
from raftcoord.storage.data_directory import DataDirectory
from raftcoord.storage.errors import FatalError
from raftcoord.testing.world.faulty_disk import FaultyDisk
from tests.support.manual_replica import SeededRng
from tests.support.peer_node import empty_membership_log

NAMES = ["a", "b", "c"]


class Side:
    """One replica's side of a handshake, with its own data directory."""

    def __init__(
        self,
        name: str,
        *,
        secret: str = "secret",
        names: list[str] = NAMES,
        disk: FaultyDisk | None = None,
        seed: str = "",
        joins: bool = False,
    ) -> None:
        self.name = name
        self.disk = disk or FaultyDisk()
        rng = SeededRng(f"{name}{seed}")
        self.data_directory = DataDirectory.open(
            disk=self.disk, rng=rng, path="/data", name=name, joins=joins
        )
        self.bootstrap = Bootstrap(self.data_directory, name, names)
        self.membership_log = empty_membership_log(self.bootstrap)
        self.admission = Admission(self.data_directory, self.bootstrap, self.membership_log)
        self.boot_history = BootHistory(self.disk, self.data_directory, SeededRng(f"{name} lives{seed}"))
        self.handshake = Handshake(
            name=name,
            identity=self.data_directory.identity,
            client_address=f"{name}:7400",
            secret=secret,
            bootstrap=self.bootstrap,
            admission=self.admission,
            membership_log=self.membership_log,
            boot_history=self.boot_history,
            rng=SeededRng(f"{name} nonce{seed}"),
            address_book=AddressBook(),
            certificate=Certificate(NO_FILES, MonotonicClock()),
        )

    def hello(self, receiver: str) -> PeerHello:
        return parse_hello(self.handshake.make_hello(receiver)[0])


def greet(dialer: Side, acceptor: Side) -> None:
    """Run a complete handshake. Exceptions from either side propagate."""
    first, _ = dialer.handshake.make_hello(acceptor.name)
    acceptor.handshake.check_hello(parse_hello(first))
    second, _ = acceptor.handshake.make_hello(dialer.name)
    proof = acceptor.handshake.proofs(b"acceptor", first, second)
    dialer.handshake.check_hello(parse_hello(second))
    dialer.handshake.check_proof(b"acceptor", first, second, proof)
    acceptor.handshake.check_proof(
        b"dialer", first, second, dialer.handshake.proofs(b"dialer", first, second)
    )
    dialer.handshake.admit_peer(parse_hello(second))
    acceptor.handshake.admit_peer(parse_hello(first))


def cluster() -> dict[str, Side]:
    sides = {name: Side(name) for name in NAMES}
    for dialer, acceptor in (("a", "b"), ("a", "c"), ("b", "c"), ("a", "b")):
        greet(sides[dialer], sides[acceptor])
    assert all(side.bootstrap.is_bootstrapped for side in sides.values())
    return sides


def test_joiner_is_admitted_only_once_its_approval_is_committed() -> None:
    """If a later leader truncated the approval, an admitted joiner would never ask to rejoin again."""
    member, joiner = cluster()["a"], Side("b", seed="wiped", joins=True)
    joiner.handshake.address_book.own_address = "b:7401"
    log = member.membership_log
    log.set_initial_members(member.bootstrap.initial_members)
    journal = log._journal
    journal.commit_index = journal.append(encode_membership_entry(log.newest))
    approved = replace_member(log.newest, name="b", address="b:7401")
    # The second approval has the same name and address, but the first one's commit does not count for it.
    again = replace(approved, expected=(replace(approved.expected[0], replaces="b~00000000"),))
    for membership in (approved, again):
        index = journal.append(encode_membership_entry(membership))
        log.refresh()
        log.publish_latest()
        with pytest.raises(PeerRejected, match="not committed yet"):
            member.handshake.check_hello(joiner.hello("a"))
        journal.commit_index = index
        member.handshake.check_hello(joiner.hello("a"))


@pytest.mark.parametrize(
    ("change", "learns"),
    [
        ({}, True),
        ({"receiver": "c"}, False),
        ({"receiver": ""}, False),
        ({"is_member": False}, False),
        ({"members": {"a": "0" * 32}}, False),
    ],
)
def test_admitted_joiner_learns_addresses_from_a_member_that_dials_its_former_id(change, learns) -> None:
    member, joiner = cluster()["a"], Side("b", seed="wiped", joins=True)
    joiner.data_directory.record_members(member.bootstrap.stored_identities)
    hello = replace(member.hello("b"), is_member=True, peer_address="a:7401", addresses={"c": "c:7401"})
    joiner.handshake.learn_member_addresses(replace(hello, **change))
    targets = joiner.handshake.address_book.dial_targets(joiner.handshake.id, joiner.membership_log.latest)
    assert targets == ({"a": ("a:7401",), "c": ("c:7401",)} if learns else {})


def test_bootstrap_completes_once_all_identities_are_known() -> None:
    a, b, c = (Side(name) for name in NAMES)
    greet(a, b)
    assert [side.bootstrap.is_bootstrapped for side in (a, b, c)] == [False, False, False]
    assert a.bootstrap.missing_members == ["c"]
    greet(b, c)
    assert [side.bootstrap.is_bootstrapped for side in (a, b, c)] == [False, True, False]
    greet(a, b)  # b reports the peers that it has met
    assert [side.bootstrap.is_bootstrapped for side in (a, b, c)] == [True, True, False]
    assert a.data_directory.members == b.data_directory.members


def test_replica_with_partial_peer_list_stores_all_initial_members() -> None:
    a, b, c = (Side(name) for name in NAMES)
    for dialer, acceptor in ((a, b), (b, c), (a, b)):
        greet(dialer, acceptor)
    assert b.bootstrap.is_bootstrapped
    assert not c.bootstrap.is_bootstrapped
    # All replicas moved before c learned that bootstrap was complete. Its new configuration has b's address.
    c.disk.kill()
    c = Side("c", disk=c.disk, names=["b", "c"], seed="after the move")
    greet(b, c)
    assert c.data_directory.members == b.data_directory.members
    greet(a, c)


def test_peer_handshake_rejects_wrong_secret_in_both_directions() -> None:
    a, b = Side("a"), Side("b", secret="another")
    with pytest.raises(PeerRejected, match="secrets"):
        greet(a, b)
    with pytest.raises(PeerRejected, match="secrets"):
        greet(b, a)
    assert a.bootstrap.missing_members == ["b", "c"]


def test_peer_handshake_proof_cannot_be_replayed_or_reflected() -> None:
    a, b = Side("a"), Side("b")
    first, _ = a.handshake.make_hello("b")
    second, _ = b.handshake.make_hello("a")
    proof = a.handshake.proofs(b"dialer", first, second)
    b.handshake.check_proof(b"dialer", first, second, proof)
    third, _ = b.handshake.make_hello("a")
    for replayed in (
        (b"dialer", first, third, proof),
        (b"acceptor", first, second, proof),
        (b"dialer", second, first, proof),
        (b"dialer", first, second, proof[:-1]),
        (b"dialer", first, second, None),
    ):
        with pytest.raises(PeerRejected):
            b.handshake.check_proof(*replayed)


def test_peer_handshake_rejects_wiped_replica_with_old_name() -> None:
    sides = cluster()
    wiped = Side("b", seed="another")
    for other in ("a", "c"):
        with pytest.raises(PeerRejected, match="wiped or replaced"):
            greet(wiped, sides[other])
        with pytest.raises(PeerRejected, match="wiped or replaced"):
            sides[other].handshake.check_hello(wiped.hello(other))
        with pytest.raises(PeerRejected, match="wiped or replaced"):
            wiped.handshake.check_hello(sides[other].hello("b"))
    assert not wiped.bootstrap.is_bootstrapped


def test_peer_handshake_rejects_replica_of_other_cluster() -> None:
    one = cluster()
    other = {name: Side(name, seed="2") for name in NAMES}
    greet(other["a"], other["b"])
    with pytest.raises(PeerRejected, match="wiped or replaced"):
        one["c"].handshake.check_hello(other["a"].hello("c"))


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"receiver": "c"}, "check the peer addresses"),
        ({"names": ["a", "b", "d"]}, "peer lists disagree"),
        ({"names": ["a", "b"]}, "peer lists disagree"),
        ({"sender": "z", "name": "z"}, "not a peer"),
        ({"sender": "b"}, "connected to itself"),
        ({"members": {"b": "another"}}, "wiped or replaced"),
    ],
)
def test_peer_handshake_rejects_mismatched_hello_with_reason(change: dict[str, object], reason: str) -> None:
    a, b = Side("a"), Side("b")
    hello = a.hello("b")
    b.handshake.check_hello(hello)
    with pytest.raises(PeerRejected, match=reason):
        b.handshake.check_hello(replace(hello, **change))  # type: ignore[arg-type]


@pytest.mark.parametrize(("receiver", "joins"), [("b", True), ("b~0123", True), ("b~0123", False)])
def test_receiver_mismatch_during_replacement_is_reported_as_expected(receiver: str, joins: bool) -> None:
    with pytest.raises(PeerRejected, match=r"expected during a replacement$"):
        Side("b", joins=joins).handshake.check_hello(Side("a").hello(receiver))


def test_peer_hello_with_other_version_is_rejected() -> None:
    fields = msgpack.unpackb(Side("a").handshake.make_hello("b")[0])
    with pytest.raises(PeerRejected, match="version 1"):
        parse_hello(msgpack.packb({**fields, "version": 1}))


def test_stored_initial_members_override_configured_peers() -> None:
    sides = cluster()
    sides["a"].disk.kill()
    again = Side("a", disk=sides["a"].disk, names=["a", "b"])
    assert again.bootstrap.initial_members.voters == NAMES
    greet(again, sides["c"])


@pytest.mark.parametrize(
    "change",
    [
        {"magic": "another"},
        {"version": "1"},
        {"nonce": bytes(NONCE_BYTES - 1)},
        {"names": [1]},
        {"names": ["n"] * 65},
        {"members": {"a": 1}},
        {"epoch": None},
        {"release": 17},
        {"release": "\x1b[2J"},
    ],
    ids=str,
)
def test_peer_hello_with_malformed_field_raises_frame_error(change: dict[str, object]) -> None:
    fields = msgpack.unpackb(Side("a").handshake.make_hello("b")[0])
    with pytest.raises(FrameError):
        parse_hello(msgpack.packb({**fields, **change}))


def test_peer_hello_ignores_unknown_fields() -> None:
    packed = Side("a").handshake.make_hello("b")[0]
    assert parse_hello(msgpack.packb({**msgpack.unpackb(packed), "more": 1})) == parse_hello(packed)


def test_peer_hello_names_the_release_only_after_authentication() -> None:
    handshake = Side("a").handshake
    assert parse_hello(handshake.make_hello("b")[0]).release == __version__
    assert parse_hello(handshake.make_probe_hello()).release == __version__
    assert parse_hello(handshake.make_anonymous_hello()).release == ""


def test_peer_hello_needs_no_retired_flags() -> None:
    packed = Side("a").handshake.make_hello("b")[0]
    retired = ("witness", "knows_tls", "wants_tls", "proves_first")
    fields = {name: value for name, value in msgpack.unpackb(packed).items() if name not in retired}
    assert parse_hello(msgpack.packb(fields)) == parse_hello(packed)


def test_peer_hellos_have_the_flags_that_previous_release_needs() -> None:
    handshake = Side("a").handshake
    for packed in (handshake.make_anonymous_hello(), handshake.make_hello("b")[0]):
        fields = msgpack.unpackb(packed)
        assert fields["witness"] is fields["knows_tls"] is fields["proves_first"] is True
        assert fields["wants_tls"] is False


@pytest.mark.parametrize("packed", [b"", b"\xc1", msgpack.packb([1]), msgpack.packb(None), b"\x81"])
def test_garbage_peer_hello_raises_frame_error(packed: bytes) -> None:
    with pytest.raises(FrameError):
        parse_hello(packed)


def test_each_peer_hello_has_fresh_nonce_and_epoch() -> None:
    a = Side("a")
    first, second = a.hello("b"), a.hello("b")
    assert first.nonce != second.nonce
    assert second.epoch == first.epoch + 1
    assert second.start == first.start


def rejection_reason(speaker: Side, listener: Side) -> str:
    with pytest.raises(PeerRejected) as caught:
        listener.handshake.check_hello(speaker.hello(listener.handshake.id))
    return str(caught.value)


def test_joiner_is_rejected_without_bootstrapped_cluster_and_member_add() -> None:
    newcomer, initial_member = Side("d", joins=True), Side("a")
    assert "no cluster to join yet" in rejection_reason(newcomer, initial_member)
    assert "no cluster to join yet" in rejection_reason(initial_member, newcomer)
    member = cluster()["a"]
    assert "join, run: raftcoord member add d" in rejection_reason(newcomer, member)
    twin = Side("b", joins=True, seed="another")
    assert "the name 'b' belongs to another replica" in rejection_reason(twin, member)
    assert "raftcoord member replace b" in rejection_reason(twin, member)
    newcomer.handshake.check_hello(member.hello(newcomer.handshake.id))


@pytest.mark.parametrize(
    ("is_manual", "advice"), [(False, "an empty data directory and --join"), (True, "wait to be admitted")]
)
def test_advice_for_late_replica_depends_on_bootstrap_mode(is_manual: bool, advice: str) -> None:
    late = Side("d", names=["a", "d"])
    late.bootstrap.is_manual = is_manual
    assert advice in rejection_reason(cluster()["a"], late)


def test_rivals_at_planned_addresses_are_bounded() -> None:
    member, other = cluster()["a"], {name: Side(name, names=["x", "y"]) for name in "xy"}
    greet(other["x"], other["y"])
    hello = other["x"].hello("a")
    for number in range(2 * NAMES_MAX):
        member.admission.record_occupant(replace(hello, identity=f"{number:032x}"))
    assert len(member.admission.rivals) == NAMES_MAX


def test_bootstrapping_replica_is_rejected_by_existing_cluster() -> None:
    member = cluster()["a"]
    late = Side("d", names=["a", "d"])
    assert "a cluster that already exists: start it with --join" in rejection_reason(late, member)
    assert "was bootstrapped without 'd'" in rejection_reason(member, late)
    other = {name: Side(name, names=["x", "y"]) for name in "xy"}
    greet(other["x"], other["y"])
    assert "another cluster" in rejection_reason(other["x"], member)


def test_removed_member_is_notified_only_after_authentication() -> None:
    sides = cluster()
    gone, member = sides["a"], sides["b"]
    member.membership_log.removed = frozenset([gone.data_directory.identity])
    hello = gone.hello("b")
    member.handshake.check_hello(hello)
    reply = parse_hello(member.handshake.make_hello("a", hello)[0])
    gone.handshake.check_hello(reply)
    with pytest.raises(PeerRejected, match="was removed"):
        member.handshake.reject_removed_peer(hello)
    with pytest.raises(FatalError, match="removed from its cluster"):
        gone.handshake.apply_peer_claims(reply)


@pytest.mark.parametrize("own_log", ["has it as a member", "has its removal"])
def test_removed_joiner_is_told_of_removal_instead_of_member_add(own_log: str) -> None:
    """Otherwise it would wait indefinitely, and its operator would re-add a former member."""
    member, gone = cluster()["b"], Side("d", joins=True)
    gone.bootstrap.learn_identity("b", member.data_directory.identity, member.bootstrap.stored_identities)
    if own_log == "has it as a member":
        gone.membership_log.latest = initial_membership({gone.handshake.id: gone.data_directory.identity})
    hello = gone.hello("b")
    assert hello.is_member == (own_log == "has it as a member")
    member.membership_log.removed = frozenset([gone.data_directory.identity])
    member.handshake.check_hello(hello)
    reply = parse_hello(member.handshake.make_hello(gone.handshake.id, hello)[0])
    gone.handshake.check_hello(reply)
    with pytest.raises(FatalError, match="removed from its cluster"):
        gone.handshake.apply_peer_claims(reply)


# The address book.


SEED = 20_240_601
REPLICAS = [f"r{number}" for number in range(REPLICAS_MAX + 100)]


def hello_of(sender: str, *, move: int, addresses: dict[str, str]) -> PeerHello:
    return PeerHello(
        version=PEER_VERSION,
        sender=sender,
        name=sender,
        receiver="",
        identity="i",
        start="n",
        epoch=1,
        names=[],
        members={},
        is_member=True,
        removed=False,
        remembers=[],
        holds=True,
        peer_address=f"{sender}.{move}:1",
        client_address=f"{sender}.{move}:2",
        addresses=addresses,
        voters=[sender, *list(addresses)[1:]],
        nonce=bytes(NONCE_BYTES),
    )


def test_address_book_prefers_latest_self_reported_address() -> None:
    """This holds however many other peers are known, and whatever they report about it, now or later."""
    rng, contacts = random.Random(SEED), AddressBook("own:1")
    for move in range(300):
        others = {each: f"{each}.{rng.randrange(move + 1)}:1" for each in rng.sample(REPLICAS, NAMES_MAX)}
        hello = hello_of(rng.choice(REPLICAS), move=move, addresses=others)
        contacts.record_hello(hello)
        assert contacts.addresses_of(hello.sender, "")[0] == hello.peer_address
        assert contacts.client_address_of(hello.sender, "logged:2") == hello.client_address
        assert contacts.voter_views[hello.sender] == {
            hello.sender,
            *[*others][1:],
        }  # the first is still joining
        assert len(contacts.peer_contacts) <= REPLICAS_MAX


def test_address_book_uses_logged_and_relayed_addresses_for_unconnected_peer() -> None:
    contacts = AddressBook("own:1")
    contacts.record_hello(hello_of("a", move=0, addresses={"b": "b:1"}))
    assert contacts.client_address_of("b", "b:2") == "b:2"
    assert contacts.client_address_of("b") == ""
    assert contacts.addresses_of("b", "", "b:3") == ("b:1", "b:3")
