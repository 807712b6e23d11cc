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
from raftcoord.members.eligibility_actions import follow
from raftcoord.members.membership import expected_as, name_of
from raftcoord.members.membership_log import MembershipLog
from raftcoord.members.peer_hello import PeerHello, Refused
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
        folder: DataDirectory,
        bootstrap: Bootstrap,
        membership_log: MembershipLog,
        *,
        may_heal: bool = False,
    ) -> None:
        self._folder = folder
        self._bootstrap = bootstrap
        self._membership_log = membership_log
        self._may_heal = may_heal

    def __repr__(self) -> str:
        return f"<Admission of {self._folder.id} guarded={self.is_guarded}>"

    @property
    def is_alone(self) -> bool:
        """Whether this replica has founded a cluster, or will, that has never had another member."""
        members = [member.id for member in self._membership_log.latest.members]
        had_others = any(former.id for former in self._membership_log.latest.removed)
        return not self._bootstrap.joins and members == [self._folder.id] and not had_others

    @property
    def asks_for_place(self) -> bool:
        """Whether it wants that place without an order of an operator."""
        return self._may_heal and self._bootstrap.can_rejoin

    def identity_known_to(self, profile: PeerHello) -> str | None:
        """Return by which other identity a member of another cluster knows this replica, if that matters.

        The sender has not proved anything yet.
        """
        is_sought = profile.is_member and name_of(profile.receiver) == self._folder.name
        if not is_sought or not (
            self._bootstrap.can_rejoin or (self.is_alone and self._folder.owner.is_fresh)
        ):
            return None
        return None if profile.sought == self._folder.identity else profile.sought or None

    def apply_policy(
        self, facts: Condition, own_address: str = "HOST:PORT", others: str = "", join: Iterable[str] = ()
    ) -> None:
        """Members have said this of the folder, and have proved themselves: do what follows.

        Args:
            others: who has said so; they are at the addresses in `join`.

        Raises:
            FatalError: this replica ends so.
            Refused: it waits.
        """
        name, path = self._folder.name, self._folder.path
        found = Diagnosis(
            facts=facts, name=name, path=path, address=own_address, others=others, join=tuple(join)
        )
        error = follow(found, self._folder.disk, self._folder)
        if error is not None:
            raise error

    def follow_expectation(self, profile: PeerHello, own_address: str) -> None:
        """The cluster of a member has a place for this replica, but not with this folder."""
        empty = Condition.EMPTY.when(self._bootstrap.can_rejoin)
        awaited = Condition.AWAITED.when(profile.awaits and not self._bootstrap.joins)
        join = (profile.peer_address, *profile.addresses.values())
        try:
            self.apply_policy(Condition.EXPECTED | empty | awaited, own_address, profile.name, join)
        except Refused as waits:
            self._bootstrap.lost_place = str(waits)
            raise Refused(f"replica {self._folder.name!r} waits for {waits}") from None

    def is_older(self, profile: PeerHello) -> bool:
        """Whether a replica belongs to a cluster whose data this one has gone on with, after a restore."""
        return (
            bool(profile.members)
            and profile.members != self._bootstrap.recorded
            and not self._membership_log.removed.isdisjoint([profile.identity, *profile.members.values()])
        )

    @property
    def is_copy(self) -> bool:
        """Whether the cluster from which this one was restored goes on."""
        return self._folder.owner.is_copy

    # Who may connect.

    def is_newcomer(self, profile: PeerHello) -> bool:
        """Whether a replica wants to form a cluster with members of this one, and is none of them.

        Its settings name it beside them, as those of all replicas do after more were added. Releases before
        0.3.0 join only if their settings say so.
        """
        return (
            self._bootstrap.is_formed
            and profile.proves_first
            and not (profile.joins or profile.members or profile.identity in self._membership_log.removed)
            and all(member.name != profile.name for member in self._membership_log.latest.members)
        )

    def awaits(self, receiver: str, newcomer: PeerHello | None) -> bool:
        """Whether an order lets an empty folder take the place of a member, or lets a newcomer in."""
        if any(each.replaces == receiver for each in self._membership_log.committed.expected):
            return True
        return (
            newcomer is not None and expected_as(self._membership_log.committed, newcomer.contact) is not None
        )

    @property
    def is_guarded(self) -> bool:
        """Whether others must prove the secret before they are told anything."""
        return self._folder.owner.is_guarded

    def set_cluster_version(self, version: int) -> None:
        """The cluster has this version: from `GUARDED_SINCE` on, all members can prove the secret first.

        That is stored, since a replica that starts again may not hear of its cluster for long.
        """
        if version >= GUARDED_SINCE and not self._folder.owner.is_guarded:
            self._folder.record_guard()

    def rejection_reason(self, profile: PeerHello) -> str | None:
        """Return why a replica cannot be a peer, or None."""
        if self.is_older(profile):  # without a secret nobody is sent away for good
            return (
                f"replica {profile.sender!r} belongs to the cluster from which this one was restored: "
                "stop it, and give it an empty folder"
            )
        if profile.identity in self._membership_log.removed:
            return None  # it is told so in our profile
        if self._bootstrap.is_formed:
            return self._conflict(profile) or self._objection_to_newcomer(profile)
        if not profile.members and (self._bootstrap.joins or profile.joins):
            which = profile.sender if self._bootstrap.joins else self._folder.id
            return f"replica {which!r} has no cluster yet that one could join; this is tried again"
        return None if self._bootstrap.joins else self._objection_to_founder(profile)

    def _conflict(self, profile: PeerHello) -> str | None:
        """Compare what both know."""
        known = self._bootstrap.known.get(profile.name)
        if not profile.joins and known is not None and known != profile.identity:
            return (
                f"replica {profile.name!r} is known by another identity ({known}, not {profile.identity}): "
                f"{_WIPED} {profile.name} --peer {profile.peer_address or 'HOST:PORT'}"
            )
        for other, their_identity in profile.members.items():
            ours = self._bootstrap.known.get(other)
            if ours is not None and ours != their_identity:
                return (
                    f"replica {profile.sender!r} knows {other!r} by another identity ({their_identity}, not "
                    f"{ours}): a data folder was wiped or replaced, or they belong to different clusters"
                )
        if (
            self._bootstrap.is_formed
            and profile.members
            and profile.members.keys() != self._bootstrap.known.keys()
        ):
            founders = sorted(profile.members)
            return f"replica {profile.sender!r} belongs to another cluster, which began with {founders}"
        return None

    def _objection_to_founder(self, profile: PeerHello) -> str | None:
        own = self._folder
        if profile.members and own.name not in profile.members:
            return (
                f"the cluster of {profile.sender!r} began without {own.name!r}: "
                "to join it, start with an empty folder and --join"
            )
        if not profile.members and sorted(profile.names) != self._bootstrap.names:
            return f"peer lists disagree: {sorted(profile.names)} is not {self._bootstrap.names}"
        if not profile.joins and profile.name not in self._bootstrap.names:
            return f"replica {profile.name!r} is not a peer of {own.name!r}"
        if profile.members.get(own.name, own.identity) != own.identity:
            return (
                f"replica {profile.sender!r} knows {own.name!r} by another identity: "
                f"{_WIPED} {own.name} --peer HOST:PORT"
            )
        return self._conflict(profile)

    def _objection_to_newcomer(self, profile: PeerHello) -> str | None:
        """A replica that is no member by its own log comes in by an operator's order only."""
        if not profile.joins:
            if profile.name in self._bootstrap.known:
                return None
            return (
                f"replica {profile.name!r} wants to form a cluster, and this one exists: start it with --join"
            )
        known = self._membership_log.latest.find(profile.sender) is not None or expected_as(
            self._membership_log.latest, profile.contact
        )
        if profile.is_member or known:
            return None
        return self.order_for(profile)

    def order_for(self, profile: PeerHello) -> str:
        """Say which order of an operator would let a replica join."""
        is_taken = any(member.name == profile.name for member in self._membership_log.latest.members)
        verb = "replace" if is_taken else "add"
        taken = f"the name {profile.name!r} belongs to another replica. " if is_taken else ""
        return (
            f"{taken}This replica may join after: raftcoord member {verb} {profile.name} "
            f"--peer {profile.peer_address}"
        )
