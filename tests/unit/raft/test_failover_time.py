"""Failover time after a crash, and timely TTL expiry, in simulated time."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis_profiles import examples
from little_scenarios import a_world, after_run, scenario

from raftcoord.server.leader.object_expiry import STAMP_EVERY_S
from raftcoord.testing.simulation.checked_host import CheckedHost
from raftcoord.testing.simulation.checked_world import CheckedWorld
from raftcoord.testing.simulation.scenarios.scenario import ClientPlan, Scenario, Settings, Step

TIMEOUT_S = 3.0
SEEDS = examples(8)
STEPS_PER_S_MAX = 60  # for a mostly idle replica


def _leader(world: CheckedWorld) -> CheckedHost | None:
    return next((host for host in world.replicas.values() if host.view and host.view.is_ready_leader), None)


def _time_to_a_leader_s(world: CheckedWorld) -> float:
    began = world.scheduler.now
    while _leader(world) is None:
        assert world.scheduler.now < began + 100
        world.scheduler.run(world.scheduler.now + 0.005)
    return world.scheduler.now - began


def _failovers(seed: int, *, power: bool, latency_ms: float) -> list[float]:
    """Start a cluster and kill its leader twice. Return each leaderless period, including the first
    election.
    """
    settings: dict[str, Any] = {
        "replicas": 5,
        "election_timeout_ms": 3000,
        "heartbeat_ms": 500,
        "latency_ms": latency_ms,
    }
    with a_world(scenario(clients=0, seed=seed, **settings)) as world:
        for host in world.replicas.values():
            host.start()
        times = [_time_to_a_leader_s(world)]
        for _ in range(2):
            world.scheduler.run(world.scheduler.now + 5)
            leader = _leader(world)
            assert leader is not None
            leader.crash(power=power, down_s=100)
            times.append(_time_to_a_leader_s(world))
    return times


@pytest.mark.parametrize(("latency_ms", "within_s"), [(0.3, 0.1), (15.0, 0.7)])
def test_a_leader_whose_process_ends_is_followed_at_once(latency_ms: float, within_s: float) -> None:
    times = [_failovers(seed, power=False, latency_ms=latency_ms) for seed in range(SEEDS)]
    assert max(map(max, times)) < within_s


def test_a_leader_whose_host_is_gone_is_followed_after_its_timeout() -> None:
    times = [_failovers(seed, power=True, latency_ms=0.3) for seed in range(SEEDS)]
    assert all(TIMEOUT_S / 2 < after < 2.5 * TIMEOUT_S for _, *later in times for after in later)


def test_a_replica_that_is_alone_asks_about_once_in_a_timeout() -> None:
    with a_world(scenario(clients=0, election_timeout_ms=1000, heartbeat_ms=200)) as world:
        for host in world.replicas.values():
            host.start()
        _time_to_a_leader_s(world)
        alone, *others = world.replicas.values()
        for host in others:
            host.crash(power=True, down_s=1000)
        world.scheduler.run(world.scheduler.now + 5)
        assert alone.server is not None
        before = alone.server.engine_status().counters["pre_votes_started"]
        steps = world.scheduler.steps
        world.scheduler.run(world.scheduler.now + 40)
        assert world.scheduler.steps - steps < 40 * STEPS_PER_S_MAX
        asked = alone.server.engine_status().counters["pre_votes_started"] - before
        assert 20 <= asked <= 80


NAME = "w1"


@pytest.mark.parametrize("beyond_ms", [-3000, -300, -1, 0, 1, 40, 400, 900, 1100, 5000, 5050])
def test_a_value_expires_when_it_is_due(beyond_ms: int) -> None:
    """This holds even if the leader logged a timestamp shortly before."""
    ttl_ms = round(STAMP_EVERY_S * 1000) + beyond_ms
    setting = Step(kind="set_for_a_while", name=NAME, think_ms=500, hold_ms=ttl_ms)
    seeing = [Step(kind=kind, name=NAME, timeout_ms=20_000) for kind in ("get_mortal", "watch_mortal")]
    one = Scenario(
        seed=1,
        settings=Settings(replicas=1, election_timeout_ms=2000, heartbeat_ms=400),
        clients=(ClientPlan(ttl_ms=3000, threads=((setting,), tuple(seeing))),),
        heal_ms=ttl_ms + 1000,
    )

    def lived_s(world: CheckedWorld) -> float:
        returns = {record.kind: record.return_at for record in world.records}
        return returns["watch"] - returns["set_for_a_while"]

    assert ttl_ms / 1000 - 0.01 <= after_run(one, lived_s) < ttl_ms / 1000 + 0.05
