"""The cluster configuration as an immutable value, and the rules for membership changes. No I/O.

Each membership entry in the log holds the complete configuration. The latest entry applies, so nothing has to
be undone when a later leader truncates one.

An operator's membership request ("add r4", "replace r3") stays in the configuration until it is complete.
`next_membership` computes the next single-server step (thesis, 4.1), so a new leader continues where its
predecessor stopped. A new voter goes from *expected* to *joining* to *voter*. While joining, it is a
learner: a non-voting member that receives the log.

Invariants:
  1. Consecutive configurations differ by at most one voter, so their quorums always overlap.
  2. A removed identity never becomes a member again, as long as it is among the last `REMOVED_MAX` removals.
  3. Ids are never reused. A member's id belongs to one identity, and so to one data directory.
  4. A membership request takes effect once, however late a retry arrives.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Final, Literal, TypeAlias

import msgspec
from msgspec.structs import replace

from raftcoord.protocol.errors import RequestImpossible

VOTERS_MAX: Final = 9
MEMBERS_MAX: Final = 32  # including learners and expected members
HEAL_VOTERS_MIN: Final = 3  # with fewer, the others may lack something that a lost disk held
# Older removals are forgotten. Such a replica's log is too old to win a vote.
REMOVED_MAX: Final = 256
REQUEST_IDS_MAX: Final = 64  # retries last only seconds, far too short for this many requests

Suffrage: TypeAlias = Literal["voter", "joining", "learner"]
MembershipChange: TypeAlias = Callable[["Membership"], "Membership"]


class Member(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A replica that receives the log.

    Attributes:
        id: its unique Raft id.
        name: its display name, which a replacement reuses.
        standing: its suffrage (voting status). Only voters count toward a quorum. A joining member is
            promoted to voter once it has caught up; a learner is not.
        replaces: the id of the member that it is replacing, if any.
        folder: the location of its data directory; recorded from cluster version 2 on.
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
    """A replica that is approved to join, and whose identity is not known yet.

    `standing` is the suffrage that it starts with.
    """

    name: str
    peer_address: str
    standing: Suffrage
    replaces: str = ""


class RemovedMember(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A removed replica. `id` is empty for a member of the cluster from which this one was restored."""

    id: str
    identity: str


class Membership(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A cluster configuration: current, expected and removed members.

    `orders` holds the ids of the latest membership requests, for deduplication.
    """

    members: tuple[Member, ...] = ()
    expected: tuple[ExpectedMember, ...] = ()
    removed: tuple[RemovedMember, ...] = ()
    orders: tuple[str, ...] = ()

    @property
    def voters(self) -> list[str]:
        """The sorted ids of the voters."""
        return sorted(member.id for member in self.members if member.standing == "voter")

    @property
    def is_settled(self) -> bool:
        """Whether no join or replacement is in progress."""
        return not self.expected and not any(is_changing(member) for member in self.members)

    def find(self, identifier: str) -> Member | None:
        """Return the member with this id, or None."""
        return next((member for member in self.members if member.id == identifier), None)

    def find_by_name(self, name: str) -> Member:
        """Return the member with this name. An id is accepted too, to tell apart two members of one name.

        Raises:
            RequestImpossible: there is no such member, or the name is ambiguous.
        """
        matches = [member for member in self.members if member.name == name]
        if len(matches) != 1:
            matches = [member for member in self.members if member.id == name] or matches
        if len(matches) > 1:
            ids = " and ".join(member.id for member in matches)
            raise RequestImpossible(f"the name {name!r} is ambiguous: it matches {ids}; use one of these ids")
        if not matches:
            names = ", ".join(sorted(member.name for member in self.members))
            raise RequestImpossible(f"there is no member {name!r}; the members are {names}")
        return matches[0]

    def encode(self) -> bytes:
        """Serialize the configuration as MessagePack."""
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Membership:
        """Parse an encoded configuration. Raises ValueError if it is malformed or has unknown fields."""
        try:
            return msgspec.msgpack.decode(data, type=cls)
        except msgspec.MsgspecError as error:
            raise ValueError(str(error)) from None


def initial_membership(identities: Mapping[str, str]) -> Membership:
    """Return the configuration of a newly bootstrapped cluster, in which each id equals the name."""
    return Membership(
        members=tuple(
            Member(id=name, name=name, identity=identity) for name, identity in sorted(identities.items())
        )
    )


def restored_membership(
    name: str, identity: str, predecessor_identities: Collection[str], peers: Mapping[str, str]
) -> Membership:
    """Return the single-member configuration of a restored cluster.

    Args:
        predecessor_identities: the known identities in the original cluster, which are recorded as removed.
        peers: the peer addresses of the other planned voters, by name. They are approved to join.
    """
    removed = tuple(RemovedMember("", each) for each in sorted(predecessor_identities)[-REMOVED_MAX:])
    expected = tuple(
        ExpectedMember(name=peer, peer_address=address, standing="joining")
        for peer, address in sorted(peers.items())
    )
    return replace(initial_membership({name: identity}), expected=expected, removed=removed)


def is_changing(member: Member) -> bool:
    """Whether the member is still joining, or still replacing another member."""
    return member.standing == "joining" or bool(member.replaces)


# Membership requests


def apply_once(current: Membership, *, request_id: str, change: MembershipChange) -> Membership:
    """Apply `change` unless this request was already applied. RequestImpossible propagates from `change`."""
    # Otherwise a late retry of "remove r3" could remove a new r3 that was added since (invariant 4).
    if request_id in current.orders:
        return current
    return replace(change(current), orders=(*current.orders, request_id)[-REQUEST_IDS_MAX:])


def add_member(current: Membership, *, name: str, address: str, learner: bool) -> Membership:
    """Approve a new replica to join, as a future voter or as a learner.

    Raises:
        RequestImpossible: the name or the address is taken, or there are too many members.
    """
    if any(member.name == name for member in current.members):
        raise RequestImpossible(
            f"member {name!r} already exists; to replace it with another machine, run: raftcoord "
            f"member replace {name} --peer {address}"
        )
    newcomer = ExpectedMember(name=name, peer_address=address, standing="learner" if learner else "joining")
    return _with_expected(current, newcomer)


def replace_member(current: Membership, *, name: str, address: str) -> Membership:
    """Approve a new replica to replace the member of the same name.

    Raises:
        RequestImpossible: there is no such member, it is already being replaced, or the address is taken.
    """
    old = current.find_by_name(name)
    successor = next((member for member in current.members if member.replaces == old.id), None)
    if successor is not None or old.replaces:
        other = successor or old
        raise RequestImpossible(
            f"{other.id} at {other.peer_address} is already replacing {other.replaces}; wait for it "
            f"to finish, or cancel it with: raftcoord member remove {other.id}"
        )
    standing: Suffrage = "learner" if old.standing == "learner" else "joining"
    newcomer = ExpectedMember(name=old.name, peer_address=address, standing=standing, replaces=old.id)
    return _with_expected(current, newcomer)


def replaced_in_place(current: Membership, proposed: Membership) -> Member | None:
    """Return the member that `proposed` newly replaces at that member's own address, or None."""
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
    """Remove a member, or cancel a pending join. A pending replacement is named by its address.

    Removing an already removed member changes nothing.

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
        raise RequestImpossible(f"cannot remove {name!r}: it is the only voter")
    return without_member(current, member)


def move_member(current: Membership, *, name: str, address: str) -> Membership:
    """Change a member's peer address. Raises RequestImpossible if there is no such member."""
    member = current.find_by_name(name)
    return _with_member(current, replace(member, peer_address=address))


def _check_address_free(current: Membership, address: str, name: str) -> None:
    """Raise RequestImpossible if a replica with another name has this peer address."""
    others: tuple[Member | ExpectedMember, ...] = (*current.members, *current.expected)
    for other in others:
        if other.peer_address == address and other.name != name:
            known_as = address if isinstance(other, ExpectedMember) and other.replaces else other.name
            raise RequestImpossible(
                f"{address} is already used by {other.name}: give the address of the new {name}, or "
                f"first remove {other.name} with: raftcoord member remove {known_as}"
            )


def _with_expected(current: Membership, newcomer: ExpectedMember) -> Membership:
    _check_address_free(current, newcomer.peer_address, newcomer.name)
    others = tuple(each for each in current.expected if each.name != newcomer.name)
    if len(current.members) + len(others) >= MEMBERS_MAX:
        raise RequestImpossible(
            f"the cluster already has the maximum of {MEMBERS_MAX} members; remove one first"
        )
    suffrages = [each.standing for each in others] + [member.standing for member in current.members]
    planned = len(suffrages) - suffrages.count("learner")
    if newcomer.standing != "learner" and not newcomer.replaces and planned >= VOTERS_MAX:
        raise RequestImpossible(
            f"the cluster already has the maximum of {VOTERS_MAX} voters; add a learner, or remove a voter"
        )
    return replace(current, expected=(*others, newcomer))


def name_of(identifier: str) -> str:
    """Return the name part of a replica id."""
    return identifier.partition("~")[0]


# Derived configurations


def _with_member(current: Membership, changed: Member) -> Membership:
    return replace(
        current, members=tuple(changed if member.id == changed.id else member for member in current.members)
    )


def without_member(current: Membership, removed_member: Member) -> Membership:
    """Return the configuration with a member removed and its identity barred (invariant 2)."""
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


# Automatic steps of the leader


class Contact(msgspec.Struct, frozen=True):
    """The contact details that a replica advertises in its hello. `folder` is its data directory."""

    name: str
    identity: str
    peer_address: str
    client_address: str
    folder: str = ""


class PeerView(msgspec.Struct, frozen=True):
    """The leader's view of the replicas, by id.

    Attributes:
        reachable: the replicas that responded recently, including the leader.
        caught_up: the joining or replacing members that keep up with the leader's log.
        connected: the contact details of each connected replica.
        wiped: the contact details of replicas with an empty data directory, by the id of the member at whose
            address they were found.
    """

    reachable: Collection[str]
    caught_up: Collection[str]
    connected: Mapping[str, Contact]
    wiped: Mapping[str, Contact] = {}


def next_membership(current: Membership, view: PeerView) -> Membership | None:
    """Return the next configuration that the leader should append, or None if there is nothing to do."""
    # Apply only the first rule that matches. Two steps in one entry could change two voters, and the old and
    # new quorums might then be disjoint (invariant 1).
    for rule in (_admit_expected, _promote_joiner, _remove_replaced, _update_addresses, _expect_rejoin):
        proposed = rule(current, view)
        if proposed is not None:
            return proposed
    return None


def has_quorum(membership: Membership, reachable: Collection[str]) -> bool:
    """Whether `reachable` includes a majority of the voters."""
    voters = membership.voters
    return 2 * sum(voter in reachable for voter in voters) > len(voters)


def _admit_expected(current: Membership, view: PeerView) -> Membership | None:
    """Once an expected replica connects, add it to the configuration without a vote (thesis, 4.2.1)."""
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
        if before is not None and before.standing == "joining":  # it was wiped before its promotion
            current, member = without_member(current, before), replace(member, replaces=before.replaces)
        return replace(current, members=(*current.members, member), expected=rest)
    return None


def find_expected(current: Membership, contact: Contact) -> ExpectedMember | None:
    """Return the approval that matches a replica's name and address; None if there is none.

    The host may differ in its domain, because an operator may have typed the short name. A removed identity
    never matches (invariant 2).
    """
    if any(former.identity == contact.identity for former in current.removed):
        return None
    wanted = [each for each in current.expected if each.name == contact.name]
    return next((each for each in wanted if is_same_host(each.peer_address, contact.peer_address)), None)


def is_same_host(address: str, other: str) -> bool:
    """Whether two addresses are equal, treating "host4:7401" and "host4.example.org:7401" as the same."""
    (host, _, port), (full, _, other_port) = (
        text.rpartition(":") for text in sorted((address, other), key=len)
    )
    return port == other_port and (host == full or full.startswith(f"{host}."))


def _promote_joiner(current: Membership, view: PeerView) -> Membership | None:
    """Promote a caught-up joiner to voter. If it replaces an unreachable member, remove that member first."""
    for member in current.members:
        if member.standing == "joining" and member.id in view.caught_up:
            old = current.find(member.replaces)
            # Promoting first would enlarge the quorum while a dead voter is still counted.
            if old is not None and old.id not in view.reachable:
                return without_member(current, old)
            return _with_member(current, replace(member, standing="voter"))
    return None


def _remove_replaced(current: Membership, view: PeerView) -> Membership | None:
    """Remove a member whose replacement has taken over."""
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
    """Record the addresses that the connected members advertise."""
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
    """Approve a replica that lost its data directory to rejoin, as a new member that replaces its old id."""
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
    """Whether a replica has the same name, peer address and data directory path as a member."""
    place = contact.name, contact.peer_address, contact.folder
    return bool(old.folder) and (old.name, old.peer_address, old.folder) == place


def can_auto_rejoin(current: Membership, old: Member, contact: Contact) -> bool:
    """Whether a wiped replica may replace a member without an operator's request.

    It must have the same address and data directory path. Otherwise the old directory may be elsewhere or
    unmounted rather than lost. No other member may be joining, and enough voters must remain. An unused
    approval for another member does not block the rejoin.
    """
    if not has_same_location(old, contact):
        return False
    if any(each.replaces == old.id for each in current.expected):
        return False  # already approved
    if any(is_changing(member) for member in current.members if member is not old):
        return False
    if old.standing == "joining":  # it was never part of a quorum
        return True
    return not old.replaces and (old.standing == "learner" or len(current.voters) >= HEAL_VOTERS_MIN)
