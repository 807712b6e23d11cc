"""With production settings and thin links, a slow write costs no election, and a bad leader no session."""

from typing import Any

import pytest

from simulator.checked_world import CheckedWorld
from simulator.scenarios.directed_links import LINK_SCENARIOS, concurrent_writes, isolated_writes
from simulator.scenarios.scenario import ClientPlan, Fault, Scenario, Settings, Step
from simulator.simulation import simulate
from tests.simulation.small_scenarios import after_run, fault

BYTES_PER_S = 100_000
SETTINGS: dict[str, Any] = {"heartbeat_ms": 75, "latency_ms": 10, "segment_bytes": 1 << 21}


def run(write_s: float, *faults: Fault, seed: int, timeout_ms: int = 400, **options: Any) -> tuple[int, int]:
    """Write one value beside a lock holder. Return the number of leaders and of expired sessions."""
    write = Step(kind="set", name="v1", think_ms=4000, size=int(write_s * BYTES_PER_S), is_patient=True)
    hold = Step(kind="lock", name="l1", hold_ms=15_000, is_patient=True)
    thin = fault("thin_links", at_ms=3500, last_ms=12_000, bytes_per_s=BYTES_PER_S, **options)
    one = Scenario(
        seed=seed,
        settings=Settings(election_timeout_ms=timeout_ms, **SETTINGS),
        clients=tuple(ClientPlan(ttl_ms=10_000, threads=((step,),)) for step in (write, hold)),
        faults=(thin, *faults),
        heal_ms=15_500,
    )
    terms: set[int] = set()

    def on_event(at_s: float, source: str, event: Any) -> None:
        if at_s < 15 and isinstance(event, dict) and event["body"]["type"] == "append_entries":
            terms.add(event["term"])

    def expired(world: CheckedWorld) -> int:
        return len(world._expired)

    lost = after_run(one, expired, on_event)
    return len(terms), lost


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_write_that_commits_in_under_four_seconds_causes_no_election(seed: int) -> None:
    assert run(3.6, seed=seed, keeps_leader=True) == (1, 0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("timeout_ms", [400, 1200])
def test_throttled_leader_is_replaced_before_a_session_expires(seed: int, timeout_ms: int) -> None:
    leaders, expired = run(10, seed=seed, timeout_ms=timeout_ms)
    assert (leaders > 1, expired) == (True, 0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_paused_leader_whose_bytes_still_arrive_is_replaced_before_a_session_expires(seed: int) -> None:
    leaders, expired = run(10, fault("pause", at_ms=4500, last_ms=10_000), seed=seed)
    assert (leaders > 1, expired) == (True, 0)


@pytest.mark.slow
@pytest.mark.parametrize(("wait_s", "writers"), [(2.4, 4), (3.0, 2), (3.9, 8)])
def test_concurrent_writes_within_the_bound_end_no_session(wait_s: float, writers: int) -> None:
    assert simulate(concurrent_writes(4, wait_s=wait_s, writers=writers)).violation is None


@pytest.mark.slow
def test_election_that_is_left_over_from_startup_is_not_blamed_on_a_write() -> None:
    assert simulate(isolated_writes(2704025010)).violation is None


@pytest.mark.parametrize("name", LINK_SCENARIOS)
def test_directed_scenario_passes(name: str) -> None:
    assert simulate(LINK_SCENARIOS[name](2)).violation is None
