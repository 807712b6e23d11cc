"""Threaded clients and CLI commands, and the state they leave behind."""

from __future__ import annotations

import json
import threading

import pytest

from raftcoord.admin.observer import LEADER_RECHECK_S
from raftcoord.simulator.records import Record
from raftcoord.simulator.scenarios.directed import DIRECTED
from raftcoord.simulator.scenarios.directed_clients import QUICK
from raftcoord.simulator.scenarios.scenario import ClientPlan, Fault, Scenario, Step
from raftcoord.simulator.simulation import simulate
from raftcoord.sync import loop_thread

EXPIRED_S = 10  # time for the sessions of commands to expire


@pytest.mark.parametrize("line", ["top", "ls", "variable set v1 1"])
def test_a_command_that_ends_at_once_leaves_no_session(line: str) -> None:
    steps = (Step(kind="command", name=line, think_ms=50),) * 3
    result = simulate(Scenario(seed=1, settings=QUICK, clients=(ClientPlan(threads=(steps,)),), heal_ms=500))
    assert result.violation is None
    assert result.simulated_s < EXPIRED_S


def test_threads_end_with_their_programs() -> None:
    before, threads = threading.active_count(), loop_thread._process_state.threads
    assert simulate(DIRECTED["interrupted_threads"](1)).violation is None
    assert threading.active_count() == before
    assert loop_thread._process_state.threads is threads


def test_an_operator_who_is_refused_hears_that_at_once_also_if_the_leader_changes() -> None:
    steps = (Step(kind="command", name="token list", think_ms=1),) * 150
    cuts = [
        Fault(at_ms=at_ms, kind="partition", target="leader", last_ms=300, options={"shape": "isolate"})
        for at_ms in range(300, 1500, 600)
    ]
    plan, told = ClientPlan(threads=(steps, steps)), []  # every second client has the secret
    result = simulate(
        Scenario(seed=1, settings=QUICK, clients=(plan, plan), faults=tuple(cuts), heal_ms=2000),
        lambda at, who, what: told.append(what),
    )
    assert result.violation is None
    calls = [each for each in told if isinstance(each, Record)]
    assert any("a token is required" in call.result.errors for call in calls)
    assert max(call.return_at - call.call_at for call in calls) < LEADER_RECHECK_S


def test_an_old_token_counts_for_as_long_as_an_administrator_says() -> None:
    lines = ("token add worker --write *", "token rotate worker --keep-old 24h", "token list --json")
    steps = tuple(Step(kind="command", name=line, think_ms=50) for line in lines)
    told: list[object] = []
    clients = (ClientPlan(threads=(steps,)),)
    result = simulate(
        Scenario(seed=1, settings=QUICK, clients=clients, heal_ms=500),
        lambda at, who, what: told.append(what),
    )
    assert result.violation is None
    listed = [each for each in told if isinstance(each, Record)][-1].result
    assert [token["secrets"] for token in json.loads(listed.output)] == [2]
