"""Kills client processes, or pauses them beyond their session TTL. Part of every run with faults."""

import asyncio
from typing import Final

from jepsen_tests.nemesis.family import FaultContext, FaultFamily, NoEffect


async def _kill(context: FaultContext) -> str:
    name = context.client_pool.kill(context.rng)
    if name is None:
        raise NoEffect("no client was running")
    await asyncio.sleep(context.duration_s)
    return f"{name}, which was replaced"


async def _pause(context: FaultContext) -> str:
    paused = context.client_pool.pause(context.rng)
    if paused is None:
        raise NoEffect("no client was running")
    try:
        await asyncio.sleep(context.duration_s)
    finally:
        context.client_pool.resume(paused)
    return paused


FAMILY: Final = FaultFamily(
    description="clients are killed in the middle of a call, or paused for longer than their session TTL",
    faults={"kill": _kill, "pause": _pause},
    seconds=(2.5, 4.0),
)
