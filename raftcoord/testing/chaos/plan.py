"""Fault plans: the random faults that a seed injects, as data.

Most application bugs lie between receiving a response and acting on it, so each fault is triggered by a
response: for example, the ninth that the second worker receives. The number is drawn log-uniformly, up to the
number of responses that the worker received in the fault-free run, so that few faults come too late.

Invariants:
  1. The seed, the workers' response counts and the fault kinds determine the plan. Any subset can be skipped.
"""

import math
import random
from collections.abc import Sequence
from typing import Final

import msgspec

from raftcoord.testing.world.scheduler import seeded_rng

COUNT_MAX: Final = 5  # faults per plan
RESPONSES_MAX: Final = 100  # the highest response number that can trigger a fault

# Faults of the worker that received the response, with their weights. See also `DURATION_TTL_RATIOS`.
WORKER_FAULTS: Final = {"kill": 4, "pause": 5, "partition": 2, "kill_all": 1}
REPLICA_FAULTS: Final = {
    "leader_crash": 3,
    "leader_power_loss": 1,
    "cluster_power_loss": 1,
    "leader_partition": 2,
    "slow_network": 1,
    "slow_disk": 1,
}
KINDS: Final = WORKER_FAULTS | REPLICA_FAULTS
DELAYS_S: Final = (0.001, 1.0)  # some faults are delayed, to hit the worker while it works
DELAY_PROBABILITY: Final = 0.4
OUTAGE_S: Final = (0.1, 3.0)  # the range of durations for replica and network faults
DURATION_TTL_RATIOS: Final = (0.05, 2.5)  # relative to the session TTL; longer faults expire the session


class PlannedFault(msgspec.Struct, frozen=True):
    """One fault in a plan.

    Attributes:
        number: identifies the fault, so that shrinking can skip it.
        worker: the worker whose response triggers the fault, counting from 1.
        response_number: the triggering response, counting from 1 across the worker's restarts.
        delay_s: the time from that response to the fault.
        ttl_ratio: the fault's duration as a multiple of the session TTL; in seconds for replica faults.
    """

    number: int
    kind: str
    worker: int
    response_number: int
    delay_s: float
    ttl_ratio: float

    def duration_s(self, session_ttl_s: float) -> float:
        """Return how long the fault lasts. Only worker faults scale with the session TTL."""
        if self.kind in WORKER_FAULTS:
            return self.ttl_ratio * session_ttl_s
        return min(max(self.ttl_ratio, OUTAGE_S[0]), OUTAGE_S[1])


def draw_plan(seed: int, run: int, responses: Sequence[int], kinds: Sequence[str]) -> list[PlannedFault]:
    """Return the fault plan for a seed.

    Args:
        run: which call of `Chaos.run` in the test this is, counting from 1.
        responses: how many responses each worker is expected to receive.
    """
    rng = seeded_rng(seed, "accidents", run)  # this string determines users' recorded seeds
    count = rng.randint(1, COUNT_MAX) if kinds else 0
    # Swarm testing: each seed enables a random subset of the kinds, so that seeds explore different states.
    chosen = [kind for kind in kinds if rng.random() < 0.5] or list(kinds)
    return [
        PlannedFault(
            number=number,
            kind=rng.choices(chosen, [KINDS[kind] for kind in chosen])[0],
            worker=(worker := rng.randint(1, len(responses))),
            response_number=round(_log_uniform(rng, 1, min(responses[worker - 1], RESPONSES_MAX) or 1)),
            delay_s=_log_uniform(rng, *DELAYS_S) if rng.random() < DELAY_PROBABILITY else 0,
            ttl_ratio=_log_uniform(rng, *DURATION_TTL_RATIOS),
        )
        for number in range(100 * run + 1, 100 * run + count + 1)
    ]


def _log_uniform(rng: random.Random, low: float, high: float) -> float:
    """Draw a number between `low` and `high`, with every order of magnitude equally likely."""
    return math.exp(rng.uniform(math.log(low), math.log(high)))
