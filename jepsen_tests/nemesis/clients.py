"""Client processes that are killed, or stand still beyond the life of their sessions. Part of every run with
faults."""

from __future__ import annotations

import asyncio
from typing import Final

from jepsen_tests.nemesis.family import FaultContext, FaultFamily, NoEffect


async def _kill(context: FaultContext) -> str:
    name = context.client_pool.kill(context.rng)
    if name is None:
        raise NoEffect("no client ran")
    await asyncio.sleep(context.duration_s)
    return f"{name}; another one takes its place"


async def _pause(context: FaultContext) -> str:
    paused = context.client_pool.pause(context.rng)
    if paused is None:
        raise NoEffect("no client ran")
    try:
        await asyncio.sleep(context.duration_s)
    finally:
        context.client_pool.resume(paused)
    return paused


FAMILY: Final = FaultFamily(
    description="clients are killed in the middle of an operation, or paused for longer than their session lives",
    faults={"kill": _kill, "pause": _pause},
    seconds=(2.5, 4.0),
)
