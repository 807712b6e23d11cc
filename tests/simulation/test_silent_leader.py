"""In a simulated cluster, clients leave a silent leader once it is replaced, and stay with a slow one."""

from typing import Any

import pytest

from raftcoord.client.core import Core
from raftcoord.client.net.standby import StandbyConnections
from simulator.records import Record, succeeded
from simulator.scenarios.scenario import ClientPlan, Fault, Scenario, Settings, Step
from tests.simulation.small_scenarios import after_run, fault

pytestmark = pytest.mark.slow

FAULT_MS = 2500
OUTAGE_MS = 6000
FAILOVER_S = 1.0  # the longest election timeout, plus a few round trips
OUTAGES = {
    "frozen": fault("pause", at_ms=FAULT_MS, last_ms=OUTAGE_MS),
    "unreachable": fault("partition", at_ms=FAULT_MS, last_ms=OUTAGE_MS, clients="all"),
}


def run(
    outage: Fault,
    *threads: tuple[Step, ...],
    seed: int = 1,
    election_timeout_ms: int = 400,
    replicas: int = 3,
) -> list[list[Record]]:
    """Run each thread in its own client, with a long session TTL. Return each client's calls."""
    scenario = Scenario(
        seed=seed,
        settings=Settings(replicas=replicas, election_timeout_ms=election_timeout_ms, heartbeat_ms=75),
        clients=tuple(ClientPlan(ttl_ms=60_000, timeout_ms=60_000, threads=(each,)) for each in threads),
        faults=(outage,),
        heal_ms=outage.at_ms + outage.last_ms + 500,
    )
    return after_run(scenario, lambda world: [host.records for host in world.clients.values()])


def longest_write_s(outage: Fault, **options: Any) -> float:
    writes = tuple(Step(kind="add", name="n1", think_ms=100) for _ in range(40))
    (records,) = run(outage, writes, **options)
    assert all(map(succeeded, records))
    return max(each.return_at - each.call_at for each in records[1:])  # the first waits for the bootstrap


@pytest.mark.parametrize("outage", OUTAGES)
@pytest.mark.parametrize(("seed", "replicas"), [(1, 3), (2, 3), (3, 5)])
def test_write_to_silent_leader_completes_within_failover_time(outage: str, seed: int, replicas: int) -> None:
    assert 0.3 < longest_write_s(OUTAGES[outage], seed=seed, replicas=replicas) < FAILOVER_S


def test_write_waits_for_frozen_leader_without_leader_change_notification(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(StandbyConnections, "_follow_new_leader", lambda self: None)
    assert longest_write_s(OUTAGES["frozen"]) > OUTAGE_MS / 1000 - 1


@pytest.mark.parametrize("outage", OUTAGES)
@pytest.mark.parametrize(
    ("blocked", "wakes", "name"),
    [
        ("take", "put", "q1"),
        ("claim_ack", "put_much_work", "work2"),
        ("watch", "set", "v1"),
        ("event_wait", "event_set", "e1"),
        ("read_topic", "publish", "last4"),
    ],
)
def test_blocked_call_moves_from_silent_leader_to_new_leader(
    outage: str, blocked: str, wakes: str, name: str
) -> None:
    waiter = (Step(kind=blocked, name=name, timeout_ms=20_000),)
    waker = (Step(kind="add", name="n1"), Step(kind=wakes, name=name, think_ms=FAULT_MS))
    waits, _ = run(OUTAGES[outage], waiter, waker)
    (wait,) = (each for each in waits if each.call_at < FAULT_MS / 1000 < each.return_at)
    assert succeeded(wait)
    assert wait.return_at < FAULT_MS / 1000 + 1.5 * FAILOVER_S


def test_clients_stay_attached_to_briefly_paused_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    attach, attached = Core._attach, []
    monkeypatch.setattr(Core, "_attach", lambda *arguments: attached.append(attach(*arguments)))
    writes = tuple(Step(kind="add", name="n1", think_ms=300) for _ in range(30))
    clients = run(fault("pause", at_ms=7000, last_ms=1500), writes, writes, election_timeout_ms=2000)
    for records in clients:
        assert max(each.return_at - each.call_at for each in records[1:]) > 1
    assert len(attached) == len(clients)
