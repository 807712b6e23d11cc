"""Membership changes: adds, removes, replaces and moves members. Each fault restores the cluster size.

The oldest members are removed first. After a few faults, none of the addresses that the clients started with
is left, so the clients must have discovered the new replicas.
"""

import asyncio
from typing import Final

from jepsen_tests.hosts.replica import Replica
from jepsen_tests.nemesis.family import FaultContext, FaultFamily, NoEffect, one_at_a_time
from jepsen_tests.nemesis.kill import names_of
from jepsen_tests.nemesis.operator import add, remove, replace, wait_for_exit, wait_for_stable_membership


@one_at_a_time
async def _add_then_remove(context: FaultContext) -> str:
    """Add a member, then remove the oldest."""
    new_member = await add(context.cluster)
    await asyncio.sleep(context.duration_s)
    oldest = context.cluster.replicas[0]
    await remove(context.cluster, oldest)
    return f"added {new_member.name}, removed {oldest.name}"


@one_at_a_time
async def _grow_to_five(context: FaultContext) -> str:
    """Add two members, then remove the leader twice."""
    cluster = context.cluster
    new_members = [await add(cluster), await add(cluster)]
    await asyncio.sleep(context.duration_s)
    removed = []
    for _ in new_members:
        removed.append(await cluster.leader() or cluster.replicas[0])
        await remove(cluster, removed[-1])
    return f"added {names_of(new_members)}; removed {names_of(removed)}"


@one_at_a_time
async def _remove_then_add(context: FaultContext) -> str:
    """Remove the oldest member, then add a member."""
    oldest = context.cluster.replicas[0]
    await remove(context.cluster, oldest)
    await asyncio.sleep(context.duration_s)
    new_member = await add(context.cluster)
    return f"removed {oldest.name}, added {new_member.name}"


@one_at_a_time
async def _replace(context: FaultContext) -> str:
    """Replace a running member with a new host under the same member name."""
    old = context.cluster.replicas[0]
    new_member = await replace(context.cluster, old)
    await wait_for_exit(old)
    return f"{new_member.name} replaced {old.name}"


@one_at_a_time
async def _replace_lost(context: FaultContext) -> str:
    """Kill the leader permanently, and replace it with a new host."""
    old = await context.cluster.leader() or context.cluster.replicas[0]
    if not old.kill():
        raise NoEffect(f"{old.name} was not running")
    new_member = await replace(context.cluster, old)
    return f"{old.name} was lost, and {new_member.name} replaced it"


async def move(context: FaultContext, mover: Replica | None = None) -> str:
    """Restart `mover`, or a random replica, with new client and peer addresses."""
    mover = mover or context.rng.choice(context.cluster.replicas)
    before = mover.address
    await mover.stop()
    context.cluster.move(mover, with_clients=True)
    context.cluster.update_peer_lists()
    mover.start()
    await wait_for_stable_membership(context.cluster)
    await mover.wait_for_leader()
    return f"{mover.name} moved from {before} to {mover.address}"


@one_at_a_time
async def _move_all(context: FaultContext) -> str:
    """Restart all replicas at once with new peer addresses."""
    replicas = [*context.cluster.replicas]
    await asyncio.gather(*(replica.stop() for replica in replicas))
    for replica in replicas:
        context.cluster.move(replica, with_clients=False)
    context.cluster.update_peer_lists()
    for replica in replicas:
        replica.start()
    await wait_for_stable_membership(context.cluster)
    return f"{names_of(replicas)} moved to {', '.join(replica.peer for replica in replicas)}"


FAMILY: Final = FaultFamily(
    description="members are added, removed, replaced and moved to new addresses",
    faults={
        "one more, one less": _add_then_remove,
        "one less, one more": _remove_then_add,
        "five": _grow_to_five,
        "replaced": _replace,
        "lost and replaced": _replace_lost,
        "moved": one_at_a_time(move),
        "all moved": _move_all,
    },
    seconds=(0.3, 1.5),
    heals_within_s=4.0,
)
