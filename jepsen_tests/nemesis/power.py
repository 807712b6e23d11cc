"""Power loss: kills replicas and discards their unsynced writes."""

from typing import Final

from jepsen_tests.nemesis.family import FaultAction, FaultContext, FaultFamily
from jepsen_tests.nemesis.kill import kill


def _lose_power(count: int | None) -> FaultAction:
    async def inject(context: FaultContext) -> str:
        return await kill(context, await context.victims(0, count))

    return inject


FAMILY: Final = FaultFamily(
    description="replicas lose power, and with it their unsynced writes",
    faults={
        "leader": _lose_power(1),
        "majority": _lose_power(None),
        "all": _lose_power(99),
        "all again": _lose_power(99),
    },
    seconds=(0.1, 1.5),
    launch=("--volatile",),
)
