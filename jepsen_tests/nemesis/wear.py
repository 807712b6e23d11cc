"""Disk wear: replicas crash one at a time and restart with a corrupt disk while the others serve."""

from __future__ import annotations

from functools import partial
from typing import Final

from jepsen_tests.nemesis import folders
from jepsen_tests.nemesis.damage import flip_bit
from jepsen_tests.nemesis.family import FaultContext, FaultFamily


async def _flip(context: FaultContext, *, newest: bool) -> str:
    victim = context.rng.choice(context.cluster.replicas)

    def damage() -> str:
        return f"a flipped bit in {flip_bit(victim.data, context.rng, newest=newest)}"

    return await folders.corrupt_and_recover(context, victim, damage)


FAMILY: Final = FaultFamily(
    description="replicas crash one at a time with a corrupt disk, and heal while the others serve",
    faults={
        "last write": partial(_flip, newest=True),
        "any write": partial(_flip, newest=False),
        "snapshot": folders.FAMILY.faults["damaged snapshot"],
    },
    seconds=(0.0, 0.1),
    heals_within_s=2.0,
    is_exclusive=True,
)
