"""In a simulated cluster, leadership moves to a replica with a faster disk and stays there."""

import pytest

from raftcoord.server.leader import slow_disk_transfer
from simulator.scenarios.scenario import ClientPlan, Fault, Scenario, Settings
from tests.simulation.small_scenarios import after_run, fault, steps

pytestmark = pytest.mark.slow

RUN_MS = 50_000
FACTOR = 500  # an fsync takes about 150 ms
NAMES = {"r1", "r2", "r3"}


@pytest.fixture(autouse=True)
def _leaders_are_soon_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slow_disk_transfer, "LEADERSHIP_MIN_S", 12.0)


def leaders(*faults: Fault) -> list[str]:
    """Return the successive leaders of a cluster that suffers these faults while a client writes."""
    writes = steps(*(("set", "v1"),) * (RUN_MS // 250), think_ms=200)
    one = Scenario(
        seed=1,
        settings=Settings(election_timeout_ms=2000, heartbeat_ms=300),
        clients=(ClientPlan(ttl_ms=20_000, timeout_ms=20_000, threads=(writes,)),),
        faults=faults,
        heal_ms=RUN_MS,
    )
    found = after_run(one, lambda world: dict(world.raft_checks._leaders))
    return [found[term][0] for term in sorted(found)][:-1]  # all replicas are restarted at the end


def slow(target: str, begin_s: int = 1, end_s: int = 49) -> Fault:
    return fault("slow_disk", target, at_ms=1000 * begin_s, last_ms=1000 * (end_s - begin_s), factor=FACTOR)


@pytest.fixture(scope="module")
def usual() -> str:
    """The leader of a fault-free run."""
    (name,) = leaders()
    return name


def test_slow_disk_leader_transfers_leadership_once(usual: str) -> None:
    first, second = leaders(slow(usual))
    assert first == usual != second


def test_slow_disk_transfer_never_targets_another_slow_disk(usual: str) -> None:
    one, another = sorted(NAMES - {usual})
    assert leaders(slow(usual), slow(one)) == [usual, another]
    assert leaders(slow(usual), slow(another)) == [usual, one]
    assert leaders(*map(slow, sorted(NAMES))) == [usual]


def test_slow_follower_or_brief_slowdown_triggers_no_leadership_transfer(usual: str) -> None:
    follower = min(NAMES - {usual})
    assert leaders(slow(follower), slow(usual, 20, 24)) == [usual]


def test_slow_disk_transfer_skips_crashed_replica(usual: str) -> None:
    one, another = sorted(NAMES - {usual})
    away = fault("crash", one, at_ms=2000, last_ms=46_000)
    assert leaders(slow(usual), away) == [usual, another]


def test_slow_disk_transfer_waits_for_minimum_leadership_time(
    usual: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slow_disk_transfer, "LEADERSHIP_MIN_S", 3600.0)
    assert leaders(slow(usual)) == [usual]
