"""Members that are added, removed, replaced and moved. In the end there are as many as before.

The oldest members go first. So after some faults none of the replicas is left that the clients were told of
when they started, and they have to know the others by themselves.
"""

from __future__ import annotations

import asyncio
from typing import Final

from jepsen_tests.hosts.replica import Replica
from jepsen_tests.nemesis.family import FaultContext, FaultFamily, NoEffect
from jepsen_tests.nemesis.kill import names_of
from jepsen_tests.nemesis.operator import add, remove, replace, wait_for_exit, wait_for_stable_membership


async def _add_then_remove(context: FaultContext) -> str:
    """One more, and then one less."""
    new_member = await add(context.cluster)
    await asyncio.sleep(context.duration_s)
    oldest = context.cluster.replicas[0]
    await remove(context.cluster, oldest)
    return f"{new_member.name} came, {oldest.name} went"


async def _grow_to_five(context: FaultContext) -> str:
    """Five members for a while; the leader goes first."""
    cluster = context.cluster
    new_members = [await add(cluster), await add(cluster)]
    await asyncio.sleep(context.duration_s)
    removed = []
    for _ in new_members:
        removed.append(await cluster.leader() or cluster.replicas[0])
        await remove(cluster, removed[-1])
    return f"{names_of(new_members)} came, {names_of(removed)} went"


async def _remove_then_add(context: FaultContext) -> str:
    """One less, and then one more."""
    oldest = context.cluster.replicas[0]
    await remove(context.cluster, oldest)
    await asyncio.sleep(context.duration_s)
    new_member = await add(context.cluster)
    return f"{oldest.name} went, {new_member.name} came"


async def _replace(context: FaultContext) -> str:
    """Another machine takes the name and the place of a member that runs."""
    old = context.cluster.replicas[0]
    new_member = await replace(context.cluster, old)
    await wait_for_exit(old)
    return f"{new_member.name} took the place of {old.name}"


async def _replace_lost(context: FaultContext) -> str:
    """The leader's machine is lost for good, and another one takes its place."""
    old = await context.cluster.leader() or context.cluster.replicas[0]
    if not old.kill():
        raise NoEffect(f"{old.name} did not run")
    new_member = await replace(context.cluster, old)
    return f"{old.name} was lost, {new_member.name} took its place"


async def move(context: FaultContext, mover: Replica | None = None) -> str:
    """One replica is restarted at other addresses."""
    mover = mover or context.rng.choice(context.cluster.replicas)
    before = mover.address
    await mover.stop()
    context.cluster.move(mover, with_clients=True)
    context.cluster.update_peer_lists()
    mover.start()
    await wait_for_stable_membership(context.cluster)
    await mover.wait_for_leader()
    return f"{mover.name} went from {before} to {mover.address}"


async def _move_all(context: FaultContext) -> str:
    """All replicas are restarted at once, and reach each other at other addresses."""
    replicas = [*context.cluster.replicas]
    await asyncio.gather(*(replica.stop() for replica in replicas))
    for replica in replicas:
        context.cluster.move(replica, with_clients=False)
    context.cluster.update_peer_lists()
    for replica in replicas:
        replica.start()
    await wait_for_stable_membership(context.cluster)
    return f"{names_of(replicas)} are at {', '.join(replica.peer for replica in replicas)}"


FAMILY: Final = FaultFamily(
    description="members are added, removed, replaced by other machines, and moved to other addresses",
    faults={
        "one more, one less": _add_then_remove,
        "one less, one more": _remove_then_add,
        "five": _grow_to_five,
        "replaced": _replace,
        "lost and replaced": _replace_lost,
        "moved": move,
        "all moved": _move_all,
    },
    seconds=(0.3, 1.5),
    heals_within_s=4.0,
)
