"""Collects what the recovery policy (`storage/eligibility.py`) needs to know about a data directory.

Invariants:
  1. A damaged log is never the only source of the membership, because the lost part may have added voters.
  2. A fact that cannot be read stays unset, and no action is taken on a guess.
"""

from collections.abc import Collection, Iterable
from contextlib import suppress

from raftcoord.members.membership import HEAL_VOTERS_MIN, Contact, Member, Membership, has_same_location
from raftcoord.members.membership_log import salvage_membership
from raftcoord.runtime import Disk
from raftcoord.storage.boot_history import read_peers_met
from raftcoord.storage.data_directory import MetadataFileDamaged, Owner, read_owner
from raftcoord.storage.eligibility import Condition, Diagnosis
from raftcoord.storage.errors import DataDirectoryDamaged, FatalError, LogEndUnproven
from raftcoord.storage.repair import proven_log_end
from raftcoord.storage.snapshot.store import SnapshotDamaged
from raftcoord.storage.vote_floor import VoteFloor


def diagnose_rollback(disk: Disk, path: str, membership: Membership, own_id: str, own: Contact) -> Diagnosis:
    """Diagnose a rolled-back directory that may heal. `membership` is the latest in its intact log."""
    old = membership.find(own_id)
    is_here = old is not None and has_same_location(old, own)
    with suppress(OSError, FatalError):
        if VoteFloor(disk, path).durable_mark is not None:  # a repaired log may lack the other members
            membership = salvage_membership(disk, path) or membership
            is_here = _may_be_here(membership.find(own_id), own)
    conditions = Condition.ROLLED_BACK | Condition.HEAL_ENABLED | _count(membership.voters)
    conditions |= Condition.SAME_LOCATION.when(is_here)
    join = _join_addresses(membership, (), own)
    return Diagnosis(conditions=conditions, name=own.name, path=path, address=own.peer_address, join=join)


def diagnose_corruption(
    disk: Disk,
    path: str,
    corruption: DataDirectoryDamaged,
    *,
    own: Contact,
    configured: Collection[str],
    may_heal: bool,
) -> Diagnosis:
    """Diagnose a directory that failed to load.

    Args:
        configured: the peer addresses in the replica's settings.
    """
    owner = membership = log_end = None
    with suppress(OSError, ValueError):
        owner = read_owner(disk, path)
    conditions = Condition.CORRUPT | Condition.TAIL_LOST.when(isinstance(corruption, LogEndUnproven))
    with suppress(OSError, FatalError):
        membership = salvage_membership(disk, path)
        if owner is not None and not isinstance(corruption, MetadataFileDamaged):
            log_end = proven_log_end(disk, path)
    join: tuple[str, ...] = ()
    if membership is not None:
        join = _join_addresses(membership, (*configured, *(owner.join if owner else ())), own)
        conditions |= _membership_conditions(membership, owner, read_peers_met(disk, path), own)
        # Without its identity file, only the location shows that the directory belongs to this replica.
        is_member = Condition.SAME_LOCATION in conditions if owner is None else owner.members is not None
        conditions |= Condition.HEAL_ENABLED.when(may_heal and is_member)
    return Diagnosis(
        conditions=conditions | Condition.END_PROVEN.when(log_end is not None),
        name=own.name,
        path=path,
        address=own.peer_address,
        identity="" if owner is None else owner.identity,
        join=join,
        log_end=log_end,
        has_intact_snapshot=not isinstance(corruption, SnapshotDamaged),
    )


def _membership_conditions(
    membership: Membership, owner: Owner | None, met: Collection[str] | None, own: Contact
) -> Condition:
    """Combine a salvaged membership with the peers that the replica has met (invariant 1)."""
    known = {member.id for member in membership.members}.union(met or (), [owner.id] if owner else ())
    learners = [member.id for member in membership.members if member.standing == "learner"]
    conditions = _count(known.difference(learners, (former.id for former in membership.removed)))
    if owner is None:
        is_here = any(has_same_location(member, own) for member in membership.members)
        return conditions | Condition.SAME_LOCATION.when(is_here)
    # r1 bootstraps alone, adds r2 and r3, and loses the entries that added them. If it went by its log, it
    # would elect itself and grant the locks that r2 and r3 have granted.
    is_alone = met is not None and known == {owner.id} and not owner.has_met_peers
    is_here = _may_be_here(membership.find(owner.id), own)
    return conditions | Condition.ALWAYS_ALONE.when(is_alone) | Condition.SAME_LOCATION.when(is_here)


def _may_be_here(salvaged: Member | None, own: Contact) -> bool:
    # If corruption hides the recorded location, the leader still checks it before it admits the replica.
    return salvaged is None or not salvaged.folder or has_same_location(salvaged, own)


def _count(voters: Collection[str]) -> Condition:
    return Condition.MANY_VOTERS if len(voters) >= HEAL_VOTERS_MIN else Condition.FEW_VOTERS


def _join_addresses(membership: Membership, configured: Iterable[str], own: Contact) -> tuple[str, ...]:
    """Return the addresses at which a rejoining replica looks for its cluster.

    If it knows none, it waits for the members to dial it. Its own address then keeps the list from being
    empty, which would let it bootstrap a second cluster after a restart.
    """
    addresses = dict.fromkeys((*(member.peer_address for member in membership.members), *configured))
    return tuple(each for each in addresses if each not in ("", own.peer_address)) or (own.peer_address,)
