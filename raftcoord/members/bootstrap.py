"""Cluster bootstrap: how a replica learns and stores the identities of the initial members.

A replica's identity is random and stored in its data directory, so a wiped or replaced directory has a new
identity. The initial members must know each other's identities before they become active. A replica is
*bootstrapped* ("formed" on the wire and in its status) once it has stored them. They distinguish its cluster
from all others, and replicas that join later store them too. Later members are in the log
(`membership_log.py`).

A replica that is configured without peers bootstraps a cluster alone. If it has lost the data directory with
which it belonged to a larger cluster, that would be a split brain: both clusters would grant the same locks.
So it first waits for an objection period, in which members of the larger cluster can reach it.

With *manual* bootstrap, replicas exchange identities as usual, but create no cluster until `raftcoord init`
requests it (`admin/initialize.py`).

Invariants:
  1. A replica learns an identity from its owner, or from a bootstrapped member that knows this replica's
     identity.
  2. The identities are durable before this replica counts as bootstrapped, and never change after that.
  3. With manual bootstrap, a replica stores only identities that a request names or that a peer has stored.
     A refused request is forgotten, or it could create a cluster days later.
"""

import logging
from collections.abc import Mapping
from typing import Final

from raftcoord.members.membership import Membership, initial_membership
from raftcoord.protocol.errors import RequestImpossible
from raftcoord.runtime import Clock
from raftcoord.storage.data_directory import DataDirectory

logger = logging.getLogger(__name__)

# Members take two seconds to notice an absent peer, and then dial it every second.
OBJECTION_PERIOD_S: Final = 3.0


class Bootstrap:
    """Collects the identities of the initial members, and stores them once all are known.

    Args:
        names: the initial members, including this replica; ignored if it joins an existing cluster.
        clock: times the objection period of a replica that bootstraps alone; None skips that period.
        is_manual: whether only `create_cluster` may create a cluster.

    Attributes:
        has_bootstrapped: whether the cluster was bootstrapped while this process ran.
        is_announced: whether connected peers were told that this replica is bootstrapped.
        joins: whether the cluster was bootstrapped without this replica.
        names: the names of the initial members.
        identities: the identities of the initial members that are known so far, by name.
        rejoin_advice: what an operator must do if this replica cannot rejoin automatically; empty unless a
            cluster has claimed it as a former member.
    """

    def __init__(
        self,
        directory: DataDirectory,
        name: str,
        names: list[str],
        clock: Clock | None = None,
        *,
        is_manual: bool = False,
    ) -> None:
        self.is_manual = is_manual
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
        return f"<Bootstrap known={len(self.identities)}/{len(self.names)} done={self.is_bootstrapped}>"

    @property
    def is_bootstrapped(self) -> bool:
        """Whether the initial members are stored on disk, a precondition for becoming active."""
        return self._directory.members is not None

    @property
    def missing_members(self) -> list[str]:
        """The names of the initial members whose identities are still unknown."""
        return [] if self.is_bootstrapped else [name for name in self.names if name not in self.identities]

    @property
    def stored_identities(self) -> Mapping[str, str]:
        """The identities of the initial members, by name; empty before bootstrap."""
        return self._directory.members or {}

    @property
    def initial_members(self) -> Membership:
        """The configuration at the start of the log."""
        return initial_membership(
            self.stored_identities or {name: self.identities.get(name, "") for name in self.names}
        )

    @property
    def objection_remaining_s(self) -> float:
        """The time left before this replica may create a cluster; 0 if no objection period applies."""
        has_period = self.is_manual or self.names == [self._directory.name]
        if self._clock is None or self.joins or self.is_bootstrapped or not has_period:
            return 0.0
        if self.rejoin_advice:  # a cluster has claimed this replica, so the period never ends
            return OBJECTION_PERIOD_S
        if self._reachable_since is None:
            return OBJECTION_PERIOD_S
        return max(0.0, self._reachable_since + OBJECTION_PERIOD_S - self._clock.now())

    def start_objection_period(self) -> None:
        """Start the objection period. Call this once the peer port is listening."""
        if self._clock is not None:
            self._reachable_since = self._clock.now()

    @property
    def can_rejoin(self) -> bool:
        """Whether this replica has no state to lose, and so may rejoin in place of its former self."""
        return self._directory.owner.is_fresh and not self.is_bootstrapped

    def learn_identity(self, name: str, identity: str, recorded: Mapping[str, str]) -> None:
        """Record an admitted peer's identity, or all `recorded` initial members if it is bootstrapped."""
        if self.is_bootstrapped:
            return
        if recorded:  # take all of them: after a move, the settings may list only some
            self.identities, self.names = dict(recorded), sorted(recorded)
            self._store_members()
        elif name in self.names:
            self.identities[name] = identity
            self.maybe_bootstrap()

    def on_peer_down(self, peer: str) -> None:
        """Forget a disconnected peer's identity, unless bootstrap is complete.

        While disconnected, the peer could be wiped or could bootstrap another cluster. Storing its identity
        after that would create a cluster with a member that is never active.
        """
        if not self.is_bootstrapped:
            self.identities.pop(peer, None)

    def on_peer_bootstrapped(self, peer: str, recorded: Mapping[str, str]) -> None:
        """Adopt the initial members that a peer announces, unless they conflict with ours or omit us."""
        conflicts = [
            name for name, identity in self.identities.items() if recorded.get(name, identity) != identity
        ]
        if conflicts or (not self.joins and self._directory.name not in recorded):
            logger.error("formed_otherwise peer=%s conflicts=%s", peer, ",".join(conflicts))
        else:
            self.learn_identity("", "", recorded)

    @property
    def can_create_cluster(self) -> bool:
        """Whether all initial members are known and the objection period is over."""
        # Require every initial member, not just a quorum. Otherwise: r1 and r2 bootstrap and commit writes,
        # r2 is wiped, and r2 and r3 bootstrap a second cluster from the same settings.
        return not (self.is_bootstrapped or self.joins or self.missing_members or self.objection_remaining_s)

    @property
    def awaits_init(self) -> bool:
        """Whether no initial member has data. After a quorum loss, one of them is missing or has objected."""
        is_blocked = self.is_bootstrapped or self.joins or self.rejoin_advice or self.missing_members
        return self.is_manual and not is_blocked

    def maybe_bootstrap(self) -> None:
        """Create the cluster if that is possible and needs no request."""
        if not self.is_manual and self.can_create_cluster:
            self._store_members()

    def create_cluster(self, members: Mapping[str, str]) -> None:
        """Create the cluster on request, unless it exists with these identities.

        Raises:
            RequestImpossible: the peers have changed since `members` were checked.
            DataDirectoryError: the disk failed.
        """
        if self.can_create_cluster and members == self.identities:
            self._store_members()
        elif not self.is_bootstrapped or members != self.stored_identities:
            raise RequestImpossible("the replicas have changed since they were checked; try again")

    def _store_members(self) -> None:
        self._directory.record_members({name: self.identities[name] for name in self.names})
        self.has_bootstrapped = not self.joins
        level, event = (logging.INFO, "joins") if self.joins else (logging.WARNING, "new_cluster")
        logger.log(level, "%s founders=%s", event, ",".join(self.names))
