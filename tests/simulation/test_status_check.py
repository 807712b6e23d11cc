"""The status check allows for the time that a replica is blocked in a sync, and for nothing more."""

import json

import pytest

from raftcoord.server.replica import ReplicaServer
from simulator.kinds.cli_commands import STATUS, _names_newest_leader
from simulator.simulation import simulate
from tests.simulation.small_scenarios import fault, scenario

SLOW_DISK = fault("slow_disk", at_ms=300, last_ms=8000, factor=1000)  # a sync takes about a second


def test_leader_that_is_blocked_in_a_failing_sync_is_not_overdue() -> None:
    failure = fault("fail_disk", at_ms=300, moment="journal_sync", nth=1, errno=5)
    assert simulate(scenario(SLOW_DISK, failure, replicas=1, sync_ms=1.0, heal_ms=9000)).violation is None


def test_wrong_readiness_is_caught_while_slow_syncs_continue(monkeypatch: pytest.MonkeyPatch) -> None:
    status = ReplicaServer.status
    monkeypatch.setattr(ReplicaServer, "status", lambda self: {**status(self), "ready": False})
    result = simulate(scenario(SLOW_DISK, replicas=1, sync_ms=1.0, heal_ms=9000))
    assert "r1 is serving but not ready" in str(result.violation)
    assert result.simulated_s < 8


@pytest.mark.parametrize(
    ("leader", "term", "is_right"), [("r2", 2, True), ("r1", 2, False), (None, 1, False), (None, 3, True)]
)
def test_status_command_may_know_a_later_term_but_never_names_a_deposed_leader(
    leader, term, is_right
) -> None:
    rows = [{"name": f"r{each}", "role": "leader", "ready": True, "term": each} for each in (1, 2)]
    output = json.dumps({"leader": leader, "term": term, "replicas": rows})
    assert _names_newest_leader(STATUS, output) == is_right
