"""Cluster bootstrap: how a replica learns and stores the identities of the initial members.

A replica's identity is random and stored in its data directory, so a wiped or replaced directory has a new
identity. The initial members must know each other's identities before they become active. Each replica stores
these identities once, and is then "formed". They distinguish its cluster from other clusters. A replica that
joins later stores the same identities. Later members are in the log (`membership_log.py`).

A replica that is configured without peers bootstraps a cluster alone. If it has lost the data directory with
which it belonged to a larger cluster, that would be a split brain: both clusters would grant the same locks.
So it first waits for an objection period, in which members of the larger cluster can reach it.

Invariants:
  1. A replica learns an identity from its owner, or from a formed member that knows this replica's identity.
  2. The identities are durable before this replica counts as formed, and never change after that.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Final

from raftcoord.members.membership import Membership, initial_membership
from raftcoord.runtime import Clock
from raftcoord.storage.data_directory import DataDirectory

logger = logging.getLogger(__name__)

# Others try every second to connect with a member that is absent, and need two seconds to notice that it is.
OBJECTION_PERIOD_S: Final = 3.0


class Bootstrap:
    """Collects the identities of the initial members, and stores them once all are known.

    Args:
        names: the initial members, including this replica; ignored if it joins an existing cluster.
        clock: times the objection period of a replica that bootstraps alone; None skips that period.

    Attributes:
        has_founded: whether the cluster was bootstrapped while this process ran.
        is_announced: whether connected replicas were told that this replica has formed.
        joins: whether the cluster was bootstrapped without this replica.
        names: the replicas with which this replica wants to bootstrap a cluster.
        known: the identities of the initial members that are known so far, by name.
        lost_place: what an operator must do if this replica cannot rejoin automatically; empty unless a
            cluster has claimed it as a former member.
    """

    def __init__(
        self, directory: DataDirectory, name: str, names: list[str], clock: Clock | None = None
    ) -> None:
        self._directory = directory
        self._clock = clock
        self.rejoin_advice = ""
        self._reachable_since: float | None = None
        self.joins = directory.id != directory.name
        self.names = [] if self.joins else sorted(names)
        self.identities: dict[str, str] = dict(
            directory.members or ({} if self.joins else {name: directory.identity})
        )
        self.has_bootstrapped = False
        self.is_announced = self.is_bootstrapped
        self.maybe_bootstrap()

    def __repr__(self) -> str:
        return f"<Bootstrap known={len(self.identities)} of={len(self.names)} formed={self.is_bootstrapped}>"

    @property
    def is_bootstrapped(self) -> bool:
        """Whether this replica may take part."""
        return self._directory.members is not None

    @property
    def missing_members(self) -> list[str]:
        """The names of those whose identity is unknown, and who are needed to form the cluster."""
        return [] if self.is_bootstrapped else [name for name in self.names if name not in self.identities]

    @property
    def stored_identities(self) -> Mapping[str, str]:
        """The identities of those with whom the cluster began, once this replica is formed; empty before."""
        return self._directory.members or {}

    @property
    def initial_members(self) -> Membership:
        """The members as of the first entry of the log."""
        return initial_membership(
            self.stored_identities or {name: self.identities.get(name, "") for name in self.names}
        )

    @property
    def objection_remaining_s(self) -> float:
        """How long others may still object before this replica founds a cluster alone."""
        if self._clock is None or self.joins or self.is_bootstrapped or self.names != [self._directory.name]:
            return 0.0
        if self.rejoin_advice:  # it never founds one: there is one
            return OBJECTION_PERIOD_S
        if self._reachable_since is None:
            return OBJECTION_PERIOD_S
        return max(0.0, self._reachable_since + OBJECTION_PERIOD_S - self._clock.now())

    def start_objection_period(self) -> None:
        """Others can connect from now on, and object."""
        if self._clock is not None:
            self._reachable_since = self._clock.now()

    @property
    def can_rejoin(self) -> bool:
        """Whether this replica has nothing to lose, and may take a place that it had with another folder."""
        return self._directory.owner.is_fresh and not self.is_bootstrapped

    def learn_identity(self, name: str, identity: str, recorded: Mapping[str, str]) -> None:
        """Store what a replica said of itself and of its cluster; `Admission` has accepted it."""
        if self.is_bootstrapped:
            return
        if recorded:  # all of them: after a move, the settings may name only some
            self.identities, self.names = dict(recorded), sorted(recorded)
        elif name in self.names:
            self.identities[name] = identity
        self.maybe_bootstrap()

    def on_peer_down(self, peer: str) -> None:
        """Before the cluster has formed, an identity counts only while its owner is connected.

        Else it may be that of a folder that was wiped, or its owner may have formed a cluster meanwhile.
        """
        if not self.is_bootstrapped:
            self.identities.pop(peer, None)

    def on_peer_bootstrapped(self, peer: str, recorded: Mapping[str, str]) -> None:
        """A connected replica says that the cluster has formed."""
        conflicts = [
            name for name, identity in self.identities.items() if recorded.get(name, identity) != identity
        ]
        if conflicts or (not self.joins and self._directory.name not in recorded):
            logger.error("formed_otherwise peer=%s conflicts=%s", peer, conflicts)
        else:
            self.learn_identity("", "", recorded)

    def maybe_bootstrap(self) -> None:
        """Store who begins the cluster, once all of them are known and nobody may object any more."""
        if (
            not self.is_bootstrapped
            and self.names
            and not self.missing_members
            and not self.objection_remaining_s
        ):
            self._directory.record_members({name: self.identities[name] for name in self.names})
            self.has_bootstrapped = not self.joins
            level, event = (logging.INFO, "joins") if self.joins else (logging.WARNING, "new_cluster")
            logger.log(level, "%s founders=%s", event, ",".join(self.names))
