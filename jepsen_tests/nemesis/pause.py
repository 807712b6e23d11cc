"""Pauses replicas with SIGSTOP and resumes them with SIGCONT, sometimes after session TTLs have passed."""

import asyncio
from typing import Final

from jepsen_tests.nemesis.family import FaultAction, FaultContext, FaultFamily, NoEffect
from jepsen_tests.nemesis.kill import names_of


def _pause(first: int, count: int | None) -> FaultAction:
    async def inject(context: FaultContext) -> str:
        victims = await context.victims(first, count)
        paused = [victim for victim in victims if victim.pause()]
        try:
            await asyncio.sleep(context.duration_s)
        finally:
            for victim in victims:
                victim.resume()
        if not paused:
            raise NoEffect(f"not running: {names_of(victims)}")
        return names_of(paused)

    return inject


FAMILY: Final = FaultFamily(
    description="replicas are paused with SIGSTOP, sometimes for longer than a session TTL",
    faults={
        "leader": _pause(0, 1),
        "follower": _pause(1, 1),
        "majority": _pause(0, None),
        "all": _pause(0, 99),
    },
    seconds=(0.3, 4.0),
    is_transient=True,
)
