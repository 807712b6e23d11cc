"""Members that are added, removed, replaced and moved. In the end there are as many as before.

The oldest members go first. So after some faults none of the replicas is left that the clients were told of
when they started, and they have to know the others by themselves.
"""

from __future__ import annotations

import asyncio
from typing import Final

from jepsen_tests.hosts.replica import Replica
from jepsen_tests.nemesis.family import Family, NoEffect, Scene
from jepsen_tests.nemesis.kill import names_of
from jepsen_tests.nemesis.operator import add, has_left, remove, replace, settled


async def _more_and_less(scene: Scene) -> str:
    """One more, and then one less."""
    newcomer = await add(scene.cluster)
    await asyncio.sleep(scene.for_s)
    oldest = scene.cluster.replicas[0]
    await remove(scene.cluster, oldest)
    return f"{newcomer.name} came, {oldest.name} went"


async def _five(scene: Scene) -> str:
    """Five members for a while; the leader goes first."""
    cluster = scene.cluster
    newcomers = [await add(cluster), await add(cluster)]
    await asyncio.sleep(scene.for_s)
    gone = []
    for _ in newcomers:
        gone.append(await cluster.leader() or cluster.replicas[0])
        await remove(cluster, gone[-1])
    return f"{names_of(newcomers)} came, {names_of(gone)} went"


async def _less_and_more(scene: Scene) -> str:
    """One less, and then one more."""
    oldest = scene.cluster.replicas[0]
    await remove(scene.cluster, oldest)
    await asyncio.sleep(scene.for_s)
    newcomer = await add(scene.cluster)
    return f"{oldest.name} went, {newcomer.name} came"


async def _replace(scene: Scene) -> str:
    """Another machine takes the name and the place of a member that runs."""
    old = scene.cluster.replicas[0]
    newcomer = await replace(scene.cluster, old)
    await has_left(old)
    return f"{newcomer.name} took the place of {old.name}"


async def _replace_lost(scene: Scene) -> str:
    """The leader's machine is lost for good, and another one takes its place."""
    old = await scene.cluster.leader() or scene.cluster.replicas[0]
    if not old.kill():
        raise NoEffect(f"{old.name} did not run")
    newcomer = await replace(scene.cluster, old)
    return f"{old.name} was lost, {newcomer.name} took its place"


async def move(scene: Scene, mover: Replica | None = None) -> str:
    """One replica is restarted at other addresses."""
    mover = mover or scene.rng.choice(scene.cluster.replicas)
    before = mover.address
    await mover.stop()
    scene.cluster.move(mover, with_clients=True)
    scene.cluster.introduce()
    mover.start()
    await settled(scene.cluster)
    await mover.join()
    return f"{mover.name} went from {before} to {mover.address}"


async def _move_all(scene: Scene) -> str:
    """All replicas are restarted at once, and reach each other at other addresses."""
    replicas = [*scene.cluster.replicas]
    await asyncio.gather(*(replica.stop() for replica in replicas))
    for replica in replicas:
        scene.cluster.move(replica, with_clients=False)
    scene.cluster.introduce()
    for replica in replicas:
        replica.start()
    await settled(scene.cluster)
    return f"{names_of(replicas)} are at {', '.join(replica.peer for replica in replicas)}"


FAMILY: Final = Family(
    about="members are added, removed, replaced by other machines, and moved to other addresses",
    faults={
        "one more, one less": _more_and_less,
        "one less, one more": _less_and_more,
        "five": _five,
        "replaced": _replace,
        "lost and replaced": _replace_lost,
        "moved": move,
        "all moved": _move_all,
    },
    seconds=(0.3, 1.5),
    heals_within_s=4.0,
)
