"""Kills replicas with SIGKILL and restarts them."""

import asyncio
from collections.abc import Sequence
from typing import Final

from jepsen_tests.hosts.replica import Replica
from jepsen_tests.nemesis.family import FaultAction, FaultContext, FaultFamily, NoEffect


def names_of(replicas: Sequence[Replica]) -> str:
    """Return the replicas' names, separated by commas."""
    return ", ".join(replica.name for replica in replicas)


async def kill(context: FaultContext, victims: Sequence[Replica]) -> str:
    """Kill `victims` simultaneously, and restart them after the fault's duration."""
    for victim in victims:
        victim.send_sigkill()
    killed = [victim for victim in victims if victim.kill()]
    try:
        await asyncio.sleep(context.duration_s)
    finally:
        for victim in victims:
            victim.start()
    if not killed:
        raise NoEffect(f"not running: {names_of(victims)}")
    return names_of(killed)


def _kill(first: int, count: int | None) -> FaultAction:
    async def inject(context: FaultContext) -> str:
        return await kill(context, await context.victims(first, count))

    return inject


FAMILY: Final = FaultFamily(
    description="replicas are killed with SIGKILL",
    faults={"leader": _kill(0, 1), "follower": _kill(1, 1), "majority": _kill(0, None), "all": _kill(0, 99)},
    seconds=(0.2, 3.0),
    is_transient=True,
)
