"""What a restored cluster remembers about its predecessor, to prevent a split brain if that returns."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Self

from raftcoord.members.membership import Membership, initial_membership


@dataclass(frozen=True, slots=True)
class PredecessorCluster:
    """The presumably lost cluster that a new cluster's data comes from.

    Attributes:
        identities: every known member of that cluster, past or present, and of its own predecessors.
        voters: the peer addresses of its voters, with "" for each unknown address.
    """

    identities: frozenset[str] = frozenset()
    voters: tuple[str, ...] = ()

    @classmethod
    def from_membership(
        cls, membership: Membership, founders: Mapping[str, str], others: Iterable[str] = ()
    ) -> Self:
        """Describe the cluster from its stored membership.

        Args:
            membership: the latest known membership; empty if it never changed since bootstrap.
            founders: the identities of the initial members, by name.
            others: any further identities of its members.
        """
        current = membership if membership.members else initial_membership(founders)
        voters = [member.peer_address for member in current.members if member.standing == "voter"]
        members = [member.identity for member in current.members]
        removed = [former.identity for former in current.removed]
        known = frozenset([*founders.values(), *members, *removed, *others]) - {""}
        return cls(known, tuple(sorted(voters)))
