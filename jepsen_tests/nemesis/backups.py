"""Takes backups under load and during failovers. Each backup is restored and checked after the run."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

from jepsen_tests.hosts.replica import Replica
from jepsen_tests.nemesis.family import FaultAction, FaultContext, FaultFamily, NoEffect
from jepsen_tests.nemesis.operator import back_up

BackupFault = Callable[[FaultContext, Replica], Coroutine[Any, Any, None]]
_BACKUP_DURATION_S: Final = 0.1  # upper bound for a small store


def _backup(fault: BackupFault, text: str) -> FaultAction:
    async def inject(context: FaultContext) -> str:
        leader = (await context.cluster.leader_first(context.rng))[0]
        await fault(context, leader)
        return text.format(leader.name)

    return inject


async def _plain(context: FaultContext, leader: Replica) -> None:
    await back_up(context.cluster, context.rng.choice(context.cluster.replicas))


async def _killed(context: FaultContext, leader: Replica) -> None:
    """Kill the leader just after requesting a backup from it."""
    backup = asyncio.create_task(back_up(context.cluster, leader))
    try:
        await asyncio.sleep(context.rng.uniform(0, _BACKUP_DURATION_S))
        if not leader.kill():
            raise NoEffect(f"{leader.name} was not running")
        await asyncio.sleep(context.duration_s)
    finally:
        leader.start()
        await backup


async def _deposed(context: FaultContext, leader: Replica) -> None:
    """Pause the leader until it is replaced, and request a backup from it before it finds out."""
    if not leader.pause():
        raise NoEffect(f"{leader.name} was not running")
    try:
        await asyncio.sleep(context.duration_s)
        backup = asyncio.create_task(back_up(context.cluster, leader))
        await asyncio.sleep(_BACKUP_DURATION_S)
    finally:
        leader.resume()
    await backup


FAMILY: Final = FaultFamily(
    description="backups are taken while leaders are killed or deposed, and restored after the run",
    faults={
        "plain": _backup(_plain, "from {}"),
        "leader killed": _backup(_killed, "{} was killed during the backup"),
        "leader deposed": _backup(_deposed, "the deposed leader {} was asked first"),
    },
    seconds=(1.5, 3.0),
    heals_within_s=1.0,
)
