"""Orderly restarts (SIGTERM), as for an upgrade: leadership is handed over."""

from __future__ import annotations

from typing import Final

from jepsen_tests.hosts.replica import Replica
from jepsen_tests.nemesis.family import FaultContext, FaultFamily, InvariantViolated, NoEffect
from jepsen_tests.nemesis.kill import names_of


async def _restart(context: FaultContext, replica: Replica) -> None:
    """Restart a replica, and wait until it follows a leader or leads."""
    code = await replica.stop()
    replica.start()
    if code is None:
        raise NoEffect(f"{replica.name} did not run")
    if code > 0:  # not by a signal, which ends a process that only starts, or that another fault has hit
        raise InvariantViolated(f"{replica.name} was asked to stop, and ended with exit code {code}")
    await replica.wait_for_leader()


async def _rolling(context: FaultContext) -> str:
    ranked = await context.cluster.leader_first(context.rng)
    for replica in reversed(ranked):  # the leader last, as the manual says
        await _restart(context, replica)
    return names_of(ranked[::-1])


async def _leader(context: FaultContext) -> str:
    """Restart who leads, and then who leads instead."""
    first = (await context.cluster.leader_first(context.rng))[0]
    await _restart(context, first)
    second = (await context.cluster.leader_first(context.rng))[0]
    await _restart(context, second)
    return names_of([first, second])


FAMILY: Final = FaultFamily(
    description="replicas are restarted in order with SIGTERM, and hand leadership over",
    faults={"rolling": _rolling, "leader": _leader},
    seconds=(2.0, 3.0),
)
