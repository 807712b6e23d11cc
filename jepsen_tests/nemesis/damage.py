"""Log corruption during a power outage, in the order that is most likely to lose a write.

One replica is down while the other two acknowledge writes. Then those lose power, and one of their disks is
corrupted. The corrupt replica and the lagging replica start first: they are a quorum, and neither has the
writes. They must not elect a leader before the third replica returns.
"""

from collections.abc import Callable, Sequence
from typing import Final

from jepsen_tests.hosts.corruption import LOG_CORRUPTIONS, flip_any_write
from jepsen_tests.hosts.replica import Replica
from jepsen_tests.nemesis.family import FaultContext, FaultFamily
from jepsen_tests.nemesis.healing import corruption_fault, crash_all, offer_election


async def _crash_and_lose_vote_floor(
    context: FaultContext, victim: Replica, lagging: Sequence[Replica], corrupt: Callable[[], str]
) -> str:
    """Like `crash_all`, but the victim also loses its vote floor before it can catch up."""
    what = await crash_all(context, victim, lagging, corrupt)
    victim.kill()
    promise = victim.data / "promise"
    if not promise.exists():  # the bit was in the last batch, or another fault has started the third replica
        return what
    promise.unlink()
    await offer_election(context, [victim, *lagging])
    return f"{what}, and then `promise` was removed"


FAMILY: Final = FaultFamily(
    description="all replicas lose power, and one of the two with the latest writes has a corrupt log",
    faults={
        **{name: corruption_fault(corruptions, crash_all) for name, corruptions in LOG_CORRUPTIONS.items()},
        "lost vote floor": corruption_fault([flip_any_write], _crash_and_lose_vote_floor),
    },
    seconds=(0.0, 0.5),
    heals_within_s=5.0,
    launch=("--volatile",),
)
