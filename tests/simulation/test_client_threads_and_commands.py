"""Threaded clients and CLI commands, and the state they leave behind."""

import json
import threading

import pytest

from raftcoord.admin.observer import LEADER_RECHECK_S
from raftcoord.sync import loop_thread
from simulator.records import Record
from simulator.scenarios.directed import DIRECTED
from simulator.scenarios.directed_clients import QUICK
from simulator.scenarios.scenario import ClientPlan, Fault, Scenario, Step
from simulator.simulation import simulate

pytestmark = pytest.mark.slow

EXPIRED_S = 10  # time for the sessions of commands to expire


@pytest.mark.parametrize("line", ["top", "ls", "variable set v1 1"])
def test_short_cli_command_leaves_no_session_in_simulation(line: str) -> None:
    steps = (Step(kind="command", name=line, think_ms=50),) * 3
    result = simulate(Scenario(seed=1, settings=QUICK, clients=(ClientPlan(threads=(steps,)),), heal_ms=500))
    assert result.violation is None
    assert result.simulated_s < EXPIRED_S


def test_simulation_leaks_no_client_threads() -> None:
    before, threads = threading.active_count(), loop_thread._process_state.threads
    assert simulate(DIRECTED["interrupted_threads"](1)).violation is None
    assert threading.active_count() == before
    assert loop_thread._process_state.threads is threads


def test_denied_admin_command_fails_promptly_during_leader_change() -> None:
    steps = (Step(kind="command", name="token list", think_ms=1),) * 150
    cuts = [
        Fault(at_ms=at_ms, kind="partition", target="leader", last_ms=300, options={"shape": "isolate"})
        for at_ms in range(300, 1500, 600)
    ]
    plan, events = ClientPlan(threads=(steps, steps)), []  # every second client has the secret
    result = simulate(
        Scenario(seed=1, settings=QUICK, clients=(plan, plan), faults=tuple(cuts), heal_ms=2000),
        lambda at, who, what: events.append(what),
    )
    assert result.violation is None
    calls = [each for each in events if isinstance(each, Record)]
    assert any("a token is required" in call.result.errors for call in calls)
    assert max(call.return_at - call.call_at for call in calls) < LEADER_RECHECK_S


def test_token_rotate_with_keep_old_retains_previous_secret() -> None:
    lines = ("token add worker --write *", "token rotate worker --keep-old 24h", "token list --json")
    steps = tuple(Step(kind="command", name=line, think_ms=50) for line in lines)
    events: list[object] = []
    clients = (ClientPlan(threads=(steps,)),)
    result = simulate(
        Scenario(seed=1, settings=QUICK, clients=clients, heal_ms=500),
        lambda at, who, what: events.append(what),
    )
    assert result.violation is None
    listed = [each for each in events if isinstance(each, Record)][-1].result
    assert [token["secrets"] for token in json.loads(listed.output)] == [2]
