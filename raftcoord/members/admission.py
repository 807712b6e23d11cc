"""Peer admission: which replicas may connect, and what this replica does when members reject it.

A peer's hello is checked against the initial members (`bootstrap.py`) and the configuration in the log
(`membership_log.py`). The configuration only decides about newcomers: a replica that is a member according to
its own log may connect, because this replica's log may be behind.

A replica that lost its data directory may have bootstrapped a second cluster alone. Members of the original
cluster know it by another identity, and stop it as soon as they reach it.

Invariants:
  1. Once an authenticated member knows this replica by another data directory, this replica never serves in
     the cluster that it bootstrapped alone. A restored cluster is exempt: an operator wanted it.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftcoord.members.bootstrap import Bootstrap
from raftcoord.members.eligibility_actions import apply_policy
from raftcoord.members.membership import find_expected, name_of
from raftcoord.members.membership_log import MembershipLog
from raftcoord.members.peer_hello import PeerHello, PeerRejected
from raftcoord.protocol.versions import GUARDED_SINCE
from raftcoord.storage.data_directory import DataDirectory
from raftcoord.storage.eligibility import Condition, Diagnosis

_WIPED = (
    "its data folder was wiped or replaced; bring that folder back, or stop it, empty its folder, and run: "
    "raftcoord member replace"
)


class Admission:
    """Decides from a peer's hello whether the peer may connect.

    Args:
        may_heal: whether a replica with an empty data directory asks to rejoin in its former place. Otherwise
            that takes a membership request from an operator.
    """

    def __init__(
        self,
        directory: DataDirectory,
        bootstrap: Bootstrap,
        membership_log: MembershipLog,
        *,
        may_heal: bool = False,
    ) -> None:
        self._directory = directory
        self._bootstrap = bootstrap
        self._membership_log = membership_log
        self._may_heal = may_heal

    def __repr__(self) -> str:
        return f"<Admission of {self._directory.id} guarded={self.requires_preauth}>"

    @property
    def is_singleton(self) -> bool:
        """Whether this replica has founded a cluster, or will, that has never had another member."""
        members = [member.id for member in self._membership_log.latest.members]
        had_others = any(former.id for former in self._membership_log.latest.removed)
        return not self._bootstrap.joins and members == [self._directory.id] and not had_others

    @property
    def requests_rejoin(self) -> bool:
        """Whether it wants that place without an order of an operator."""
        return self._may_heal and self._bootstrap.can_rejoin

    def identity_known_to(self, hello: PeerHello) -> str | None:
        """Return by which other identity a member of another cluster knows this replica, if that matters.

        The sender has not proved anything yet.
        """
        is_sought = hello.is_member and name_of(hello.receiver) == self._directory.name
        if not is_sought or not (
            self._bootstrap.can_rejoin or (self.is_singleton and self._directory.owner.is_fresh)
        ):
            return None
        return (
            None if hello.receiver_identity == self._directory.identity else hello.receiver_identity or None
        )

    def apply_policy(
        self,
        conditions: Condition,
        own_address: str = "HOST:PORT",
        others: str = "",
        join: Iterable[str] = (),
    ) -> None:
        """Members have said this of the folder, and have proved themselves: do what follows.

        Args:
            others: who has said so; they are at the addresses in `join`.

        Raises:
            FatalError: this replica ends so.
            Refused: it waits.
        """
        name, path = self._directory.name, self._directory.path
        diagnosis = Diagnosis(
            conditions=conditions, name=name, path=path, address=own_address, others=others, join=tuple(join)
        )
        error = apply_policy(diagnosis, self._directory.disk, self._directory)
        if error is not None:
            raise error

    def handle_rejoin_offer(self, hello: PeerHello, own_address: str) -> None:
        """The cluster of a member has a place for this replica, but not with this folder."""
        empty = Condition.EMPTY.when(self._bootstrap.can_rejoin)
        awaited = Condition.JOIN_APPROVED.when(hello.awaits and not self._bootstrap.joins)
        join = (hello.peer_address, *hello.addresses.values())
        try:
            self.apply_policy(Condition.EXPECTED_ELSEWHERE | empty | awaited, own_address, hello.name, join)
        except PeerRejected as rejection:
            self._bootstrap.rejoin_advice = str(rejection)
            raise PeerRejected(f"replica {self._directory.name!r} waits for {rejection}") from None

    def is_predecessor_member(self, hello: PeerHello) -> bool:
        """Whether a replica belongs to a cluster whose data this one has gone on with, after a restore."""
        return (
            bool(hello.members)
            and hello.members != self._bootstrap.stored_identities
            and not self._membership_log.removed.isdisjoint([hello.identity, *hello.members.values()])
        )

    @property
    def is_copy(self) -> bool:
        """Whether the cluster from which this one was restored goes on."""
        return self._directory.owner.is_copy

    # Who may connect.

    def is_newcomer(self, hello: PeerHello) -> bool:
        """Whether a replica wants to form a cluster with members of this one, and is none of them.

        Its settings name it beside them, as those of all replicas do after more were added. Releases before
        0.3.0 join only if their settings say so.
        """
        return (
            self._bootstrap.is_bootstrapped
            and hello.proves_first
            and not (hello.joins or hello.members or hello.identity in self._membership_log.removed)
            and all(member.name != hello.name for member in self._membership_log.latest.members)
        )

    def expects_joiner(self, receiver: str, newcomer: PeerHello | None) -> bool:
        """Whether an order lets an empty folder take the place of a member, or lets a newcomer in."""
        if any(each.replaces == receiver for each in self._membership_log.committed.expected):
            return True
        return (
            newcomer is not None
            and find_expected(self._membership_log.committed, newcomer.contact) is not None
        )

    @property
    def requires_preauth(self) -> bool:
        """Whether others must prove the secret before they are told anything."""
        return self._directory.owner.is_guarded

    def set_cluster_version(self, version: int) -> None:
        """The cluster has this version: from `GUARDED_SINCE` on, all members can prove the secret first.

        That is stored, since a replica that starts again may not hear of its cluster for long.
        """
        if version >= GUARDED_SINCE and not self._directory.owner.is_guarded:
            self._directory.record_preauth_required()

    def rejection_reason(self, hello: PeerHello) -> str | None:
        """Return why a replica cannot be a peer, or None."""
        if self.is_predecessor_member(hello):  # without a secret nobody is sent away for good
            return (
                f"replica {hello.sender!r} belongs to the cluster from which this one was restored: "
                "stop it, and give it an empty folder"
            )
        if hello.identity in self._membership_log.removed:
            return None  # it is told so in our profile
        if self._bootstrap.is_bootstrapped:
            return self._identity_conflict(hello) or self._newcomer_rejection(hello)
        if not hello.members and (self._bootstrap.joins or hello.joins):
            which = hello.sender if self._bootstrap.joins else self._directory.id
            return f"replica {which!r} has no cluster yet that one could join; this is tried again"
        return None if self._bootstrap.joins else self._initial_member_rejection(hello)

    def _identity_conflict(self, hello: PeerHello) -> str | None:
        """Compare what both know."""
        known = self._bootstrap.identities.get(hello.name)
        if not hello.joins and known is not None and known != hello.identity:
            return (
                f"replica {hello.name!r} is known by another identity ({known}, not {hello.identity}): "
                f"{_WIPED} {hello.name} --peer {hello.peer_address or 'HOST:PORT'}"
            )
        for other, their_identity in hello.members.items():
            ours = self._bootstrap.identities.get(other)
            if ours is not None and ours != their_identity:
                return (
                    f"replica {hello.sender!r} knows {other!r} by another identity ({their_identity}, not "
                    f"{ours}): a data folder was wiped or replaced, or they belong to different clusters"
                )
        if (
            self._bootstrap.is_bootstrapped
            and hello.members
            and hello.members.keys() != self._bootstrap.identities.keys()
        ):
            founders = sorted(hello.members)
            return f"replica {hello.sender!r} belongs to another cluster, which began with {founders}"
        return None

    def _initial_member_rejection(self, hello: PeerHello) -> str | None:
        own = self._directory
        if hello.members and own.name not in hello.members:
            return (
                f"the cluster of {hello.sender!r} began without {own.name!r}: "
                "to join it, start with an empty folder and --join"
            )
        if not hello.members and sorted(hello.names) != self._bootstrap.names:
            return f"peer lists disagree: {sorted(hello.names)} is not {self._bootstrap.names}"
        if not hello.joins and hello.name not in self._bootstrap.names:
            return f"replica {hello.name!r} is not a peer of {own.name!r}"
        if hello.members.get(own.name, own.identity) != own.identity:
            return (
                f"replica {hello.sender!r} knows {own.name!r} by another identity: "
                f"{_WIPED} {own.name} --peer HOST:PORT"
            )
        return self._identity_conflict(hello)

    def _newcomer_rejection(self, hello: PeerHello) -> str | None:
        """A replica that is no member by its own log comes in by an operator's order only."""
        if not hello.joins:
            if hello.name in self._bootstrap.identities:
                return None
            return (
                f"replica {hello.name!r} wants to form a cluster, and this one exists: start it with --join"
            )
        known = self._membership_log.latest.find(hello.sender) is not None or find_expected(
            self._membership_log.latest, hello.contact
        )
        if hello.is_member or known:
            return None
        return self.join_instructions(hello)

    def join_instructions(self, hello: PeerHello) -> str:
        """Say which order of an operator would let a replica join."""
        is_taken = any(member.name == hello.name for member in self._membership_log.latest.members)
        verb = "replace" if is_taken else "add"
        taken = f"the name {hello.name!r} belongs to another replica. " if is_taken else ""
        return (
            f"{taken}This replica may join after: raftcoord member {verb} {hello.name} "
            f"--peer {hello.peer_address}"
        )
