"""Which accidents a seed has, as data.

Most faults of programs are between an answer and what the program does with it. So each accident waits for an
answer: "the ninth that the second program gets". Early answers are drawn as often as late ones.

Invariants:
  1. A seed, the number of programs and the kinds decide the plan. Any part of a plan can be left out.
"""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from typing import Final

import msgspec

from raftcoord.testing.world.scheduler import seeded_rng

COUNT_MAX: Final = 5  # of accidents in one seed
RESPONSES_MAX: Final = 100  # the latest answer for which one waits

# What befalls the program that was answered, and how often; durations are in `DURATION_TTL_RATIOS`.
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
DELAYS_S: Final = (0.001, 1.0)  # some strike a while after the answer, while the program works
DELAY_PROBABILITY: Final = 0.4
DURATION_TTL_RATIOS: Final = (0.05, 2.5)  # of the time to live of the program's session: longer ones lose it


class PlannedFault(msgspec.Struct, frozen=True):
    """One accident.

    Attributes:
        number: tells it apart in its plan.
        program: the number of the program whose answer it waits for.
        answer: which of its answers, of all its processes; counted from 1.
        delay_s: how long after it.
        part: how long it lasts, as a part of the session's time to live.
    """

    number: int
    kind: str
    program: int
    response_number: int
    delay_s: float
    ttl_ratio: float


def draw_plan(seed: int, run: int, programs: int, kinds: Sequence[str]) -> list[PlannedFault]:
    """Return the plan of a seed.

    Args:
        run: counts the plans of a test from 1.
    """
    rng = seeded_rng(seed, "accidents", run)
    count = rng.randint(1, COUNT_MAX) if kinds else 0
    # Each seed has few kinds, so that different seeds reach different corners.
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
    """Draw a number: small ones are as likely as large ones."""
    return math.exp(rng.uniform(math.log(low), math.log(high)))
