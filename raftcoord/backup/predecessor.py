"""What a new cluster must know of the one whose data it goes on with, which may come back."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Self

from raftcoord.members.membership import Membership, initial_membership


@dataclass(frozen=True, slots=True)
class PredecessorCluster:
    """A cluster that is taken for lost.

    Attributes:
        identities: of all who are known to have belonged to it, or to one before it.
        voters: where they were, with "" for each one of whom that is not known.
    """

    identities: frozenset[str] = frozenset()
    voters: tuple[str, ...] = ()

    @classmethod
    def from_membership(
        cls, membership: Membership, founders: Mapping[str, str], others: Iterable[str] = ()
    ) -> Self:
        """Return what its data says.

        Args:
            membership: the newest one that is known; none if that of the founders still counts.
            others: further identities of its members.
        """
        current = membership if membership.members else initial_membership(founders)
        voters = [member.peer_address for member in current.members if member.standing == "voter"]
        members = [member.identity for member in current.members]
        removed = [former.identity for former in current.removed]
        known = frozenset([*founders.values(), *members, *removed, *others]) - {""}
        return cls(known, tuple(sorted(voters)))
