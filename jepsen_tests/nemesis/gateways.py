"""Kills and restarts HTTP gateways. In a run with this family, every second client uses the HTTP API."""

import asyncio
from typing import Final

from jepsen_tests.hosts.gateways import start_gateways, stop_gateways
from jepsen_tests.nemesis.family import FaultAction, FaultContext, FaultFamily, InvariantViolated, NoEffect
from jepsen_tests.nemesis.kill import names_of
from jepsen_tests.settings import GATEWAYS


def _kill(count: int) -> FaultAction:
    async def inject(context: FaultContext) -> str:
        victims = context.rng.sample(context.cluster.gateways, count)
        killed = [victim for victim in victims if victim.kill()]
        await asyncio.sleep(context.duration_s)
        await start_gateways(context.cluster, victims)
        if not killed:
            raise NoEffect(f"not running: {names_of(victims)}")
        return names_of(killed)

    return inject


async def _drain(context: FaultContext) -> str:
    victim = context.rng.choice(context.cluster.gateways)
    failures = await stop_gateways([victim])
    await start_gateways(context.cluster, [victim])
    if failures:
        raise InvariantViolated(failures[0])
    return victim.name


FAMILY: Final = FaultFamily(
    description="every second client uses HTTP and loses one response in five; gateways are killed with "
    "SIGKILL or drained with SIGTERM",
    faults={"kill one": _kill(1), "kill all": _kill(GATEWAYS), "drain": _drain},
    seconds=(0.1, 1.0),
    heals_within_s=3.0,
)
