"""With whom the cluster began, and who may connect.

A replica's identity is random and stored in its data folder. If that folder is wiped or replaced, the replica
gets another identity. Those who form a cluster must know the identities of all of them before they take part.
Each stores them once: it is "formed". They tell its cluster from others. A replica that joins later stores
the same ones.

Later members are in the log (`membership_log.py`). Here their log only decides about newcomers: whoever is
a member by its own log may connect, because the log of this replica may be behind.

A replica whose settings name nobody else founds a cluster alone. If it has lost the folder with which it
belonged to a larger cluster, that would be a second one, and both would give the same locks to their clients.
So the members of the larger one object, before the second one is founded, or as soon as they reach it.

Invariants:
  1. A replica learns an identity from its owner, or from a formed member that knows this replica's own.
  2. The identities are durable before this replica counts as formed, and never change after that.
  3. A replica is told of its removal only if that is committed: until then it may be needed.
  4. After the first member has proved that it knows a replica by another folder, that replica never serves
     in the cluster that it has founded alone. If it began with older data, an operator wanted that cluster.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from raftcoord.members.eligibility_actions import follow
from raftcoord.members.membership import Membership, expected_as, founding, is_same_host, name_of
from raftcoord.members.peer_hello import PeerHello, Refused
from raftcoord.runtime import Clock
from raftcoord.storage.data_directory import DataDirectory
from raftcoord.storage.eligibility import Condition, Diagnosis

logger = logging.getLogger(__name__)

# Others try every second to connect with a member that is absent, and need two seconds to notice that it is.
OBJECTIONS_S: Final = 3.0
GUARDED_SINCE: Final = 3  # the version of the cluster

_WIPED = (
    "its data folder was wiped or replaced; bring that folder back, or stop it, empty its folder, and run: "
    "raftcoord member replace"
)


class Members:
    """The identities of those with whom the cluster began, as far as this replica knows them.

    Args:
        may_heal: with an empty folder, ask for the place that this replica had in a cluster; else only an
            operator's order gives it back.
        names: theirs, this replica's included; not used if it joins a cluster that exists.
        clock: for the time in which others may object if the replica founds a cluster alone; None for no such
            time.

    Attributes:
        has_founded: whether the cluster began while this process ran.
        is_announced: whether connected replicas were told that this one has formed.
        joins: whether its cluster began without this replica.
        names: those with whom this replica wants to form a cluster.
        current: the members by this replica's log.
        removed: the identities of which it knows for certain that they were removed.
        committed: the members as of the last committed entry. An order in it may let an empty folder in.
        lost_place: what to do if this replica does not get its old place by itself; empty if it had none.
    """

    def __init__(
        self,
        folder: DataDirectory,
        name: str,
        names: list[str],
        clock: Clock | None = None,
        *,
        may_heal: bool = False,
    ) -> None:
        self._folder, self._clock, self._may_heal = folder, clock, may_heal
        self.committed = Membership()
        self.lost_place = ""
        self._reachable_since: float | None = None
        self.joins = folder.id != folder.name
        self.names = [] if self.joins else sorted(names)
        self._known: dict[str, str] = dict(folder.members or ({} if self.joins else {name: folder.identity}))
        self.has_founded = False
        self.is_announced = self.is_formed
        self.removed: frozenset[str] = frozenset()
        self.form_when_complete()
        self.current = self.founders

    def __repr__(self) -> str:
        return f"<Members known={len(self._known)} of={len(self.names)} formed={self.is_formed}>"

    @property
    def is_formed(self) -> bool:
        """Whether this replica may take part."""
        return self._folder.members is not None

    @property
    def missing(self) -> list[str]:
        """The names of those whose identity is unknown, and who are needed to form the cluster."""
        return [] if self.is_formed else [name for name in self.names if name not in self._known]

    @property
    def recorded(self) -> Mapping[str, str]:
        """The identities of those with whom the cluster began, once this replica is formed; empty before."""
        return self._folder.members or {}

    @property
    def founders(self) -> Membership:
        """The members as of the first entry of the log."""
        return founding(self.recorded or {name: self._known.get(name, "") for name in self.names})

    @property
    def is_alone(self) -> bool:
        """Whether this replica has founded a cluster, or will, that has never had another member."""
        members = [member.id for member in self.current.members]
        had_others = any(former.id for former in self.current.removed)
        return not self.joins and members == [self._folder.id] and not had_others

    @property
    def objections_s(self) -> float:
        """How long others may still object before this replica founds a cluster alone."""
        if self._clock is None or self.joins or self.is_formed or self.names != [self._folder.name]:
            return 0.0
        if self.lost_place:  # it never founds one: there is one
            return OBJECTIONS_S
        if self._reachable_since is None:
            return OBJECTIONS_S
        return max(0.0, self._reachable_since + OBJECTIONS_S - self._clock.now())

    def can_be_reached(self) -> None:
        """Others can connect from now on, and object."""
        if self._clock is not None:
            self._reachable_since = self._clock.now()

    @property
    def may_begin_again(self) -> bool:
        """Whether this replica has nothing to lose, and may take a place that it had with another folder."""
        return self._folder.owner.is_fresh and not self.is_formed

    @property
    def asks_for_place(self) -> bool:
        """Whether it wants that place without an order of an operator."""
        return self._may_heal and self.may_begin_again

    def identity_known_to(self, profile: PeerHello) -> str | None:
        """Return by which other identity a member of another cluster knows this replica, if that matters.

        The sender has not proved anything yet.
        """
        is_sought = profile.is_member and name_of(profile.receiver) == self._folder.name
        if not is_sought or not (self.may_begin_again or (self.is_alone and self._folder.owner.is_fresh)):
            return None
        return None if profile.sought == self._folder.identity else profile.sought or None

    def follow(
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
        """The cluster of a member has a place for this replica, but not with this folder; see `follow`."""
        empty = Condition.EMPTY.when(self.may_begin_again)
        awaited = Condition.AWAITED.when(profile.awaits and not self.joins)
        join = (profile.peer_address, *profile.addresses.values())
        try:
            self.follow(Condition.EXPECTED | empty | awaited, own_address, profile.name, join)
        except Refused as waits:
            self.lost_place = str(waits)
            raise Refused(f"replica {self._folder.name!r} waits for {waits}") from None

    # Older clusters.

    def is_older(self, profile: PeerHello) -> bool:
        """Whether a replica belongs to a cluster whose data this one has gone on with, after a restore."""
        return (
            bool(profile.members)
            and profile.members != self.recorded
            and not self.removed.isdisjoint([profile.identity, *profile.members.values()])
        )

    def older_among(self, answers: Iterable[PeerHello]) -> list[PeerHello]:
        """Return the members of the older cluster that have answered, each once."""
        return [*{profile.identity: profile for profile in answers if self.is_older(profile)}.values()]

    def begin_beside(self, living: Collection[PeerHello], own_address: str) -> None:
        """These members of the older cluster run while this one is to serve first.

        If they are a majority, there would be two clusters. At another address, this one is a copy, for
        example for a test: clients of the older one do not find it. Else it never serves, also not when that
        majority is gone for a moment.

        Raises:
            FatalError: it must not serve.
        """
        folder = self._folder
        is_copy = 2 * len(living) > len(folder.owner.older)
        if is_copy:
            found = ", ".join(sorted(f"{each.name} ({each.peer_address})" for each in living))
            is_same = any(is_same_host(own_address, address) for address in folder.owner.older)
            self.follow(Condition.COPIED | Condition.SAME_HOST.when(is_same), own_address, found)
            logger.warning("copy_of_a_cluster_that_runs members=%r", found)
        folder.record_begin(is_copy=is_copy)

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
            self.is_formed
            and profile.proves_first
            and not (profile.joins or profile.members or profile.identity in self.removed)
            and all(member.name != profile.name for member in self.current.members)
        )

    def awaits(self, receiver: str, newcomer: PeerHello | None) -> bool:
        """Whether an order lets an empty folder take the place of a member, or lets a newcomer in."""
        if any(each.replaces == receiver for each in self.committed.expected):
            return True
        return newcomer is not None and expected_as(self.committed, newcomer.contact) is not None

    @property
    def is_guarded(self) -> bool:
        """Whether others must prove the secret before they are told anything."""
        return self._folder.owner.is_guarded

    def follow_version(self, version: int) -> None:
        """The cluster has this version: from `GUARDED_SINCE` on, all members can prove the secret first.

        That is stored, since a replica that starts again may not hear of its cluster for long.
        """
        if version >= GUARDED_SINCE and not self._folder.owner.is_guarded:
            self._folder.record_guard()

    def objection(self, profile: PeerHello) -> str | None:
        """Return why a replica cannot be a peer, or None."""
        if self.is_older(profile):  # without a secret nobody is sent away for good
            return (
                f"replica {profile.sender!r} belongs to the cluster from which this one was restored: "
                "stop it, and give it an empty folder"
            )
        if profile.identity in self.removed:
            return None  # it is told so in our profile
        if self.is_formed:
            return self._conflict(profile) or self._objection_to_newcomer(profile)
        if not profile.members and (self.joins or profile.joins):
            which = profile.sender if self.joins else self._folder.id
            return f"replica {which!r} has no cluster yet that one could join; this is tried again"
        return None if self.joins else self._objection_to_founder(profile)

    def _conflict(self, profile: PeerHello) -> str | None:
        """Compare what both know."""
        known = self._known.get(profile.name)
        if not profile.joins and known is not None and known != profile.identity:
            return (
                f"replica {profile.name!r} is known by another identity ({known}, not {profile.identity}): "
                f"{_WIPED} {profile.name} --peer {profile.peer_address or 'HOST:PORT'}"
            )
        for other, their_identity in profile.members.items():
            ours = self._known.get(other)
            if ours is not None and ours != their_identity:
                return (
                    f"replica {profile.sender!r} knows {other!r} by another identity ({their_identity}, not "
                    f"{ours}): a data folder was wiped or replaced, or they belong to different clusters"
                )
        if self.is_formed and profile.members and profile.members.keys() != self._known.keys():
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
        if not profile.members and sorted(profile.names) != self.names:
            return f"peer lists disagree: {sorted(profile.names)} is not {self.names}"
        if not profile.joins and profile.name not in self.names:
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
            if profile.name in self._known:
                return None
            return (
                f"replica {profile.name!r} wants to form a cluster, and this one exists: start it with --join"
            )
        known = self.current.find(profile.sender) is not None or expected_as(self.current, profile.contact)
        if profile.is_member or known:
            return None
        return self.order_for(profile)

    def order_for(self, profile: PeerHello) -> str:
        """Say which order of an operator would let a replica join."""
        is_taken = any(member.name == profile.name for member in self.current.members)
        verb = "replace" if is_taken else "add"
        taken = f"the name {profile.name!r} belongs to another replica. " if is_taken else ""
        return (
            f"{taken}This replica may join after: raftcoord member {verb} {profile.name} "
            f"--peer {profile.peer_address}"
        )

    # Learning.

    def learn(self, name: str, identity: str, recorded: Mapping[str, str]) -> None:
        """Store what a replica said of itself and of its cluster; `objection` has accepted it."""
        if self.is_formed:
            return
        if recorded:  # all of them: after a move, the settings may name only some
            self._known, self.names = dict(recorded), sorted(recorded)
        elif name in self.names:
            self._known[name] = identity
        self.form_when_complete()

    def disconnected(self, peer: str) -> None:
        """Before the cluster has formed, an identity counts only while its owner is connected.

        Else it may be that of a folder that was wiped, or its owner may have formed a cluster meanwhile.
        """
        if not self.is_formed:
            self._known.pop(peer, None)

    def hear_formed(self, peer: str, recorded: Mapping[str, str]) -> None:
        """A connected replica says that the cluster has formed."""
        conflicts = [
            name for name, identity in self._known.items() if recorded.get(name, identity) != identity
        ]
        if conflicts or (not self.joins and self._folder.name not in recorded):
            logger.error("formed_otherwise peer=%s conflicts=%s", peer, conflicts)
        else:
            self.learn("", "", recorded)

    def form_when_complete(self) -> None:
        """Store who begins the cluster, once all of them are known and nobody may object any more."""
        if not self.is_formed and self.names and not self.missing and not self.objections_s:
            self._folder.record_members({name: self._known[name] for name in self.names})
            self.has_founded = not self.joins
            level, event = (logging.INFO, "joins") if self.joins else (logging.WARNING, "new_cluster")
            logger.log(level, "%s founders=%s", event, ",".join(self.names))
