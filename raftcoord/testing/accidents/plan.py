"""Fault plans: the faults that a seed injects, as data.

Most application bugs lie between receiving a response and acting on it, so each fault is triggered by a
response: for example, the ninth that the second program receives. The number is drawn log-uniformly, so that
short programs are hit as well as long ones.

Invariants:
  1. The seed, the number of programs and the fault kinds determine the plan. Any subset of it can be skipped.
"""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from typing import Final

import msgspec

from raftcoord.testing.world.scheduler import seeded_rng

COUNT_MAX: Final = 5  # faults per plan
RESPONSES_MAX: Final = 100  # the highest response number that can trigger a fault

# Faults of the program that received the response, with their weights. See also `DURATION_TTL_RATIOS`.
PROGRAM_FAULTS: Final = {"kill": 4, "stand still": 5, "cut off": 2, "restart all": 1}
REPLICA_FAULTS: Final = {
    "crash": 3,
    "power failure": 1,
    "all lose power": 1,
    "split": 2,
    "slow network": 1,
    "slow disk": 1,
}
KINDS: Final = PROGRAM_FAULTS | REPLICA_FAULTS
DELAYS_S: Final = (0.001, 1.0)  # some faults are delayed, to hit the program while it works
DELAY_PROBABILITY: Final = 0.4
DURATION_TTL_RATIOS: Final = (0.05, 2.5)  # relative to the session TTL; longer faults expire the session


class PlannedFault(msgspec.Struct, frozen=True):
    """One fault in a plan.

    Attributes:
        number: identifies the fault, so that shrinking can skip it.
        program: the program whose response triggers the fault, counting from 1.
        response_number: the triggering response, counting from 1 across the program's restarts.
        delay_s: the time from that response to the fault.
        ttl_ratio: the fault's duration as a multiple of the session TTL; in seconds for replica faults.
    """

    number: int
    kind: str
    program: int
    response_number: int
    delay_s: float
    ttl_ratio: float


def draw_plan(seed: int, run: int, programs: int, kinds: Sequence[str]) -> list[PlannedFault]:
    """Return the fault plan for a seed.

    Args:
        run: which call of `Accidents.run` in the test this is, counting from 1.
    """
    rng = seeded_rng(seed, "accidents", run)
    count = rng.randint(1, COUNT_MAX) if kinds else 0
    # Swarm testing: each seed enables a random subset of the kinds, so that seeds explore different states.
    chosen = [kind for kind in kinds if rng.random() < 0.5] or list(kinds)
    return [
        PlannedFault(
            number=number,
            kind=rng.choices(chosen, [KINDS[kind] for kind in chosen])[0],
            program=rng.randint(1, programs),
            response_number=round(_log_uniform(rng, 1, RESPONSES_MAX)),
            delay_s=_log_uniform(rng, *DELAYS_S) if rng.random() < DELAY_PROBABILITY else 0,
            ttl_ratio=_log_uniform(rng, *DURATION_TTL_RATIOS),
        )
        for number in range(100 * run + 1, 100 * run + count + 1)
    ]


def _log_uniform(rng: random.Random, low: float, high: float) -> float:
    """Draw a number between `low` and `high`, with every order of magnitude equally likely."""
    return math.exp(rng.uniform(math.log(low), math.log(high)))
