"""A year in the life of a cluster: a scripted series of operator actions under continuous load.

Like every run, it ends by restoring the backup and recovering the cluster from one replica.
"""

from typing import Final

from jepsen_tests.nemesis import backups, folders, full, members, upgrades, wear
from jepsen_tests.nemesis.family import FaultAction, FaultContext, FaultFamily, NoEffect, Script
from jepsen_tests.nemesis.kill import names_of
from jepsen_tests.nemesis.operator import add, remove


def _resize(count: int) -> FaultAction:
    async def inject(context: FaultContext) -> str:
        cluster = context.cluster
        while len(cluster.replicas) < count:
            await add(cluster)
        while len(cluster.replicas) > count:
            await remove(cluster, cluster.replicas[0])
        return f"the members are {names_of(cluster.replicas)}"

    return inject


async def _move(context: FaultContext) -> str:
    """Move each replica to new addresses in turn, without telling the clients."""
    return ", ".join([await members.move(context, replica) for replica in context.cluster.replicas])


async def _fill(context: FaultContext) -> str:
    if context.cluster.network is None:
        raise NoEffect("filling disks needs a mount namespace, which is not available")
    return await full.FAMILY.faults["majority"](context)


FAMILY: Final = FaultFamily(
    description="a cluster grows, loses hosts, moves, survives corrupt and full disks, and is upgraded",
    faults={
        "three": _resize(3),
        "five": _resize(5),
        "leader lost": members.FAMILY.faults["lost and replaced"],
        "three again": _resize(3),
        "moved": _move,
        "older folder": folders.FAMILY.faults["older copy"],
        "lost tail": wear.FAMILY.faults["lost tail"],
        "bad block": wear.FAMILY.faults["bad block"],
        "bad snapshot": folders.FAMILY.faults["bad snapshot"],
        "next release and back": upgrades.FAMILY.faults["there and back"],
        "full disks": _fill,
        "backup": backups.FAMILY.faults["plain"],
        "upgrade": upgrades.FAMILY.faults["upgrade"],
    },
    seconds=(1.0, 2.0),
    fills_disks=True,
    script=Script(replicas=1, seconds=150.0),
)
