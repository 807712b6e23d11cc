"""Who the members of the cluster are, as a value, and what may follow it. This module does no I/O.

The value is a whole: each entry of the log about members has all of it. So the newest entry counts, and
nothing has to be undone if a later leader replaces it.

An operator's order ("r4 is to join", "replace r3") is part of the value until it is carried out. `next_membership`
says what the leader should log next. So any later leader continues where an earlier one has crashed.

Invariants:
  1. Two values that follow each other differ by at most one voter: their majorities always have a common
     member.
  2. An identity that was removed never becomes a member again.
  3. Ids are never used twice. A member's id belongs to one identity, and so to one data folder.
  4. An operator's order is carried out once, however late a repeated request arrives.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Final, Literal, TypeAlias

import msgspec
from msgspec.structs import replace

from raftcoord.protocol.errors import RequestImpossible

VOTERS_MAX: Final = 9
MEMBERS_MAX: Final = 32  # learners, and replicas that are expected, included
HEAL_VOTERS_MIN: Final = 3  # with fewer, nobody else certainly has all that a lost disk had
REMOVED_MAX: Final = (
    256  # the oldest ones are forgotten; such a replica still has no log that could win a vote
)
REQUEST_IDS_MAX: Final = 64  # requests are repeated for seconds, and nobody gives so many orders meanwhile

Suffrage: TypeAlias = Literal["voter", "joining", "learner"]
MembershipChange: TypeAlias = Callable[["Membership"], "Membership"]


class Member(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A replica that gets the log.

    Attributes:
        id: its name for the consensus. `name` is its name for people; a later replica may have the same one.
        standing: only voters count. Those that are joining become voters once they keep up.
        replaces: the id of the member whose place it takes.
        folder: where its data folder is; noted from version 2 of the cluster on.
    """

    id: str
    name: str
    identity: str
    standing: Suffrage = "voter"
    peer_address: str = ""
    client_address: str = ""
    replaces: str = ""
    folder: str = ""


class ExpectedMember(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    """A replica that may join; its identity is not known yet."""

    name: str
    peer_address: str
    standing: Suffrage
    replaces: str = ""


class RemovedMember(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A replica that was removed. If it is of the cluster from which this one was restored, `id` is empty."""

    id: str
    identity: str


class Membership(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """All members, those who may join, who was removed, and the newest orders of operators."""

    members: tuple[Member, ...] = ()
    expected: tuple[ExpectedMember, ...] = ()
    removed: tuple[RemovedMember, ...] = ()
    orders: tuple[str, ...] = ()

    @property
    def voters(self) -> list[str]:
        """The ids of all who count, in order."""
        return sorted(member.id for member in self.members if member.standing == "voter")

    @property
    def is_settled(self) -> bool:
        """Whether no order is under way."""
        return not self.expected and not any(is_changing(member) for member in self.members)

    def find(self, identifier: str) -> Member | None:
        """Return the member with an id."""
        return next((member for member in self.members if member.id == identifier), None)

    def find_by_name(self, name: str) -> Member:
        """Return the member that an operator means by a name, or by an id where two have the same name.

        Raises:
            RequestImpossible: there is none, or the name is ambiguous.
        """
        matches = [member for member in self.members if member.name == name]
        if len(matches) != 1:
            matches = [member for member in self.members if member.id == name] or matches
        if len(matches) > 1:
            ids = " and ".join(member.id for member in matches)
            raise RequestImpossible(f"{name!r} is the name of {ids}: say which of them")
        if not matches:
            names = ", ".join(sorted(member.name for member in self.members))
            raise RequestImpossible(f"there is no member {name!r}; the members are {names}")
        return matches[0]

    def encode(self) -> bytes:
        """Return the bytes that `decode` reads."""
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Membership:
        """Raises ValueError if these bytes are no membership that this release knows."""
        try:
            return msgspec.msgpack.decode(data, type=cls)
        except msgspec.MsgspecError as error:
            raise ValueError(str(error)) from None


def initial_membership(identities: Mapping[str, str]) -> Membership:
    """Return the members with which a cluster begins; their ids are their names."""
    return Membership(
        members=tuple(
            Member(id=name, name=name, identity=identity) for name, identity in sorted(identities.items())
        )
    )


def restored_membership(name: str, identity: str, predecessor_identities: Collection[str]) -> Membership:
    """Return the one member of a cluster that was restored.

    Args:
        older: the identities of all who are known to belong to the cluster from which its data comes.
    """
    removed = tuple(RemovedMember("", each) for each in sorted(predecessor_identities)[-REMOVED_MAX:])
    return replace(initial_membership({name: identity}), removed=removed)


def is_changing(member: Member) -> bool:
    """Whether the leader still has something to do for a member."""
    return member.standing == "joining" or bool(member.replaces)


# What operators order.


def apply_once(current: Membership, *, request_id: str, change: MembershipChange) -> Membership:
    """Make a change, unless the same order made it already. Raises RequestImpossible as the change does."""
    if request_id in current.orders:
        return current
    return replace(change(current), orders=(*current.orders, request_id)[-REQUEST_IDS_MAX:])


def add_member(current: Membership, *, name: str, address: str, learner: bool) -> Membership:
    """Let a new replica join.

    Raises:
        RequestImpossible: the name or the address is taken, or there are too many members.
    """
    if any(member.name == name for member in current.members):
        raise RequestImpossible(
            f"there is a member {name!r} already; to put another machine in its place, use: "
            f"raftcoord member replace {name} --peer {address}"
        )
    newcomer = ExpectedMember(name=name, peer_address=address, standing="learner" if learner else "joining")
    return _with_expected(current, newcomer)


def replace_member(current: Membership, *, name: str, address: str) -> Membership:
    """Let a new replica of the same name take the place of a member.

    Raises:
        RequestImpossible: there is no such member, it is being replaced already, or the address is taken.
    """
    old = current.find_by_name(name)
    successor = next((member for member in current.members if member.replaces == old.id), None)
    if successor is not None or old.replaces:
        other = successor or old
        raise RequestImpossible(
            f"{other.id} at {other.peer_address} is taking the place of {other.replaces} already; "
            f"wait for that, or give it up with: raftcoord member remove {other.id}"
        )
    standing: Suffrage = "learner" if old.standing == "learner" else "joining"
    newcomer = ExpectedMember(name=old.name, peer_address=address, standing=standing, replaces=old.id)
    return _with_expected(current, newcomer)


def replaced_in_place(current: Membership, proposed: Membership) -> Member | None:
    """Return the member whose own address a new order gives to its successor."""
    for each in proposed.expected:
        old = current.find(each.replaces)
        if (
            old is not None
            and each not in current.expected
            and is_same_host(old.peer_address, each.peer_address)
        ):
            return old
    return None


def remove_member(current: Membership, *, name: str) -> Membership:
    """Remove a member, or withdraw the order that it may join (that of a replacement by its address).

    If it was removed before, nothing changes.

    Raises:
        RequestImpossible: there is no such member, or it is the last voter.
    """
    withdrawn = [
        each for each in current.expected if name == (each.peer_address if each.replaces else each.name)
    ]
    if withdrawn:
        return replace(current, expected=tuple(each for each in current.expected if each not in withdrawn))
    was_removed = any(name in (former.id, name_of(former.id)) for former in current.removed)
    if was_removed and not any(name in (member.id, member.name) for member in current.members):
        return current
    member = current.find(name) or current.find_by_name(name)
    if current.voters == [member.id]:
        raise RequestImpossible(f"{name!r} is the only voter: without it the cluster would end")
    return without_member(current, member)


def move_member(current: Membership, *, name: str, address: str) -> Membership:
    """Note the new address of a member. Raises RequestImpossible if there is no such member."""
    member = current.find_by_name(name)
    return _with_member(current, replace(member, peer_address=address))


def _check_address_free(current: Membership, address: str, name: str) -> None:
    """Raise RequestImpossible if a replica with another name has this peer address."""
    others: tuple[Member | ExpectedMember, ...] = (*current.members, *current.expected)
    for other in others:
        if other.peer_address == address and other.name != name:
            known_as = address if isinstance(other, ExpectedMember) and other.replaces else other.name
            raise RequestImpossible(
                f"{address} is the address of {other.name}: give the one of the new {name}, or remove "
                f"{other.name} first, with: raftcoord member remove {known_as}"
            )


def _with_expected(current: Membership, newcomer: ExpectedMember) -> Membership:
    _check_address_free(current, newcomer.peer_address, newcomer.name)
    others = tuple(each for each in current.expected if each.name != newcomer.name)
    if len(current.members) + len(others) >= MEMBERS_MAX:
        raise RequestImpossible(f"there are {MEMBERS_MAX} members already, which is the most allowed")
    suffrages = [each.standing for each in others] + [member.standing for member in current.members]
    planned = len(suffrages) - suffrages.count("learner")
    if newcomer.standing != "learner" and not newcomer.replaces and planned >= VOTERS_MAX:
        raise RequestImpossible(
            f"there are {VOTERS_MAX} voters already, which is the most allowed; add a learner, or remove one"
        )
    return replace(current, expected=(*others, newcomer))


def name_of(identifier: str) -> str:
    """Return the name in an id."""
    return identifier.partition("~")[0]


# Values that follow a value.


def _with_member(current: Membership, changed: Member) -> Membership:
    return replace(
        current, members=tuple(changed if member.id == changed.id else member for member in current.members)
    )


def without_member(current: Membership, removed_member: Member) -> Membership:
    """Return the value without a member, which is never let in again."""
    rest = (member for member in current.members if member.id != removed_member.id)
    return replace(
        current,
        members=tuple(
            replace(member, replaces="") if member.replaces == removed_member.id else member
            for member in rest
        ),
        expected=tuple(each for each in current.expected if each.replaces != removed_member.id),
        removed=(*current.removed, RemovedMember(removed_member.id, removed_member.identity))[-REMOVED_MAX:],
    )


# What the leader does.


class Contact(msgspec.Struct, frozen=True):
    """What a replica says of itself when it connects."""

    name: str
    identity: str
    peer_address: str
    client_address: str
    folder: str = ""


class PeerView(msgspec.Struct, frozen=True):
    """What a leader sees, by id.

    Attributes:
        reachable: who answered lately, the leader included.
        keeping_up: newcomers whose log is as long as the leader's, or soon will be.
        connected: what each connected replica says of itself.
        lost: what a replica with an empty folder says that was found in the place of a member.
    """

    reachable: Collection[str]
    caught_up: Collection[str]
    connected: Mapping[str, Contact]
    wiped: Mapping[str, Contact] = {}


def next_membership(current: Membership, view: PeerView) -> Membership | None:
    """Return the next value that the leader should log, or None if there is nothing to do."""
    for rule in (_admit_expected, _promote_joiner, _remove_replaced, _update_addresses, _expect_rejoin):
        proposed = rule(current, view)
        if proposed is not None:
            return proposed
    return None


def has_quorum(membership: Membership, reachable: Collection[str]) -> bool:
    """Whether the voters that can be reached are enough."""
    voters = membership.voters
    return 2 * sum(voter in reachable for voter in voters) > len(voters)


def _admit_expected(current: Membership, view: PeerView) -> Membership | None:
    """Make a replica that is expected, and has come, a member without a vote."""
    for identifier, contact in sorted(view.connected.items()):
        expected = find_expected(current, contact)
        if expected is None or current.find(identifier) is not None:
            continue
        member = Member(
            id=identifier,
            name=contact.name,
            identity=contact.identity,
            standing=expected.standing,
            peer_address=contact.peer_address,
            client_address=contact.client_address,
            replaces=expected.replaces,
            folder=contact.folder,
        )
        rest = tuple(each for each in current.expected if each is not expected)
        before = current.find(expected.replaces)
        if before is not None and before.standing == "joining":  # it lost its folder on the way
            current, member = without_member(current, before), replace(member, replaces=before.replaces)
        return replace(current, members=(*current.members, member), expected=rest)
    return None


def find_expected(current: Membership, contact: Contact) -> ExpectedMember | None:
    """Return the order by which a replica may join: name and address must be those of the order.

    An operator may have typed the short name of a host whose settings have the full one.
    """
    if any(former.identity == contact.identity for former in current.removed):
        return None
    wanted = [each for each in current.expected if each.name == contact.name]
    return next((each for each in wanted if is_same_host(each.peer_address, contact.peer_address)), None)


def is_same_host(address: str, other: str) -> bool:
    """Whether "host4:7401" and "host4.example.org:7401", or two equal texts, are given."""
    (host, _, port), (full, _, other_port) = (
        text.rpartition(":") for text in sorted((address, other), key=len)
    )
    return port == other_port and (host == full or full.startswith(f"{host}."))


def _promote_joiner(current: Membership, view: PeerView) -> Membership | None:
    """Make a newcomer that keeps up a voter. If it replaces a member that is down, remove that one first."""
    for member in current.members:
        if member.standing == "joining" and member.id in view.caught_up:
            old = current.find(member.replaces)
            if old is not None and old.id not in view.reachable:
                return without_member(current, old)
            return _with_member(current, replace(member, standing="voter"))
    return None


def _remove_replaced(current: Membership, view: PeerView) -> Membership | None:
    """Remove a member whose place was taken."""
    for member in current.members:
        if member.replaces and member.standing != "joining" and member.id in view.caught_up:
            old = current.find(member.replaces)
            return (
                _with_member(current, replace(member, replaces=""))
                if old is None
                else without_member(current, old)
            )
    return None


def _update_addresses(current: Membership, view: PeerView) -> Membership | None:
    """Note where the members say that they are."""
    members = tuple(_with_contact(member, view.connected.get(member.id)) for member in current.members)
    return None if members == current.members else replace(current, members=members)


def _with_contact(member: Member, contact: Contact | None) -> Member:
    if contact is None:
        return member
    return replace(
        member,
        peer_address=contact.peer_address,
        client_address=contact.client_address,
        folder=contact.folder or member.folder,
    )


def _expect_rejoin(current: Membership, view: PeerView) -> Membership | None:
    """Let a replica that has lost its folder take its own place, as a new member."""
    for identifier, contact in sorted(view.wiped.items()):
        old = current.find(identifier)
        if old is not None and identifier not in view.reachable and can_auto_rejoin(current, old, contact):
            standing: Suffrage = "learner" if old.standing == "learner" else "joining"
            rejoiner = ExpectedMember(
                name=old.name, peer_address=old.peer_address, standing=standing, replaces=identifier
            )
            return replace(current, expected=(*current.expected, rejoiner))
    return None


def has_same_location(old: Member, contact: Contact) -> bool:
    """Whether a replica has the name, the address and the path of a member."""
    place = contact.name, contact.peer_address, contact.folder
    return bool(old.folder) and (old.name, old.peer_address, old.folder) == place


def can_auto_rejoin(current: Membership, old: Member, contact: Contact) -> bool:
    """Whether a new replica may take the place of a member without an operator's order.

    It must be at the same address, with its data in the same place: else the folder may not be lost, but
    elsewhere, or not mounted. No other newcomer may be on its way, and enough voters must remain. An order
    that no replica has followed yet is in nobody's way.
    """
    if not has_same_location(old, contact):
        return False
    if any(each.replaces == old.id for each in current.expected):
        return False  # the order is given
    if any(is_changing(member) for member in current.members if member is not old):
        return False
    if old.standing == "joining":  # it has not counted yet
        return True
    return not old.replaces and (old.standing == "learner" or len(current.voters) >= HEAL_VOTERS_MIN)
