"""The simulation notices a plain publish that resets limits, and an `rm` that ends a lease."""

import msgspec
import pytest

from simulator.scenarios.scenario import ClientPlan, Step
from simulator.simulation import simulate
from tests.simulation.broken import VARIANTS
from tests.simulation.small_scenarios import calling

pytestmark = pytest.mark.slow

THREADS = {
    "omitted_limits_are_reset": (
        (Step(kind="publish_many", name="last4", count=4), Step(kind="publish", name="last4", count=3)),
    ),
    "held_semaphore_deleted_as_idle": (
        (Step(kind="semaphore", name="s1", hold_ms=1000),),
        (Step(kind="delete_idle_semaphore", name="s1", think_ms=400),) * 5,
    ),
}


@pytest.mark.parametrize("variant", THREADS)
def test_oracle_catches_destructive_variant(variant):
    scenario = msgspec.structs.replace(calling(), clients=(ClientPlan(threads=THREADS[variant]),))
    assert simulate(scenario).violation is None
    with VARIANTS[variant].apply():
        assert simulate(scenario).violation is not None
