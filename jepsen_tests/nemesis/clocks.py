"""Clock drift: makes replicas' clocks run fast or slow with libfaketime.

The rate is set by restarting the process. Changing it in a running process would make the clock jump, which
monotonic clocks never do.
"""

import asyncio
import glob
import time
from collections.abc import Sequence
from typing import Final

from jepsen_tests.hosts.replica import Replica
from jepsen_tests.nemesis.family import FaultAction, FaultContext, FaultFamily, NoEffect
from jepsen_tests.settings import CLOCK_DRIFT_MAX

LIBRARY: Final = "/usr/lib/*/faketime/libfaketimeMT.so.1"
FAST: Final = 1 + CLOCK_DRIFT_MAX
SLOW: Final = 1 - CLOCK_DRIFT_MAX


async def _rate(replica: Replica, for_s: float) -> float | None:
    """Measure a replica's clock rate for `for_s` seconds. Return None if the replica is unreachable."""
    begin, begun_at = await replica.status(), time.monotonic()
    await asyncio.sleep(for_s)
    end, ended_at = await replica.status(), time.monotonic()
    if begin is None or end is None:
        return None
    return float((end["uptime_s"] - begin["uptime_s"]) / (ended_at - begun_at))


def _run_at(rates: Sequence[float]) -> FaultAction:
    async def inject(context: FaultContext) -> str:
        victims = await context.victims(0, len(rates))
        library = glob.glob(LIBRARY)[0]
        try:
            for victim, rate in zip(victims, rates, strict=True):
                await victim.stop()
                victim.launch.environment = {"LD_PRELOAD": library, "FAKETIME": f"+0 x{rate}"}
                victim.start()
            await asyncio.gather(*(victim.wait_for_leader() for victim in victims))
            seen = await asyncio.gather(*(_rate(victim, context.duration_s) for victim in victims))
        finally:
            for victim in victims:
                victim.launch.environment = {}
                await victim.stop()
                victim.start()
        text = ", ".join(
            f"{victim.name} at {'unknown speed' if rate is None else f'{rate:.3f}'}"
            for victim, rate in zip(victims, seen, strict=True)
        )
        if all(rate is None or abs(rate - 1) < (FAST - 1) / 2 for rate in seen):
            raise NoEffect(text)
        return text

    return inject


FAMILY: Final = FaultFamily(
    description="replica clocks run 5% fast or slow",
    faults={
        "fast leader": _run_at([FAST]),
        "slow leader": _run_at([SLOW]),
        "apart": _run_at([FAST, SLOW]),
    },
    seconds=(3.0, 6.0),
    needs=(LIBRARY,),
)
