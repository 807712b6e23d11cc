"""Graceful restarts with SIGTERM and leadership transfer, as in a rolling upgrade."""

from typing import Final

from jepsen_tests.hosts.replica import Replica
from jepsen_tests.nemesis.family import FaultContext, FaultFamily, InvariantViolated, NoEffect
from jepsen_tests.nemesis.kill import names_of


async def _restart(context: FaultContext, replica: Replica) -> None:
    """Restart a replica gracefully, and wait until it knows a leader."""
    code = await replica.stop()
    replica.start()
    if code is None:
        raise NoEffect(f"{replica.name} was not running")
    # Death by signal (a negative code) is normal during startup, or if another fault killed the process.
    if code > 0:
        raise InvariantViolated(f"{replica.name} exited with code {code} after SIGTERM")
    await replica.wait_for_leader()


async def _rolling(context: FaultContext) -> str:
    ranked = await context.cluster.leader_first(context.rng)
    for replica in reversed(ranked):  # the leader goes last, as the manual recommends
        await _restart(context, replica)
    return names_of(ranked[::-1])


async def _leader(context: FaultContext) -> str:
    """Restart the leader, and then its successor."""
    first = (await context.cluster.leader_first(context.rng))[0]
    await _restart(context, first)
    second = (await context.cluster.leader_first(context.rng))[0]
    await _restart(context, second)
    return names_of([first, second])


FAMILY: Final = FaultFamily(
    description="replicas are restarted gracefully with SIGTERM and transfer leadership",
    faults={"rolling": _rolling, "leader": _leader},
    seconds=(2.0, 3.0),
)
