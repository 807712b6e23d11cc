"""The corruption check stops the replica that diverged, and no other."""

import msgspec
import pytest

from simulator.checks.state_machine import StateChecks
from simulator.simulation import simulate
from tests.simulation.broken import VARIANTS
from tests.simulation.small_scenarios import calling

pytestmark = pytest.mark.slow


def test_hash_check_stops_diverged_replica_in_simulation(monkeypatch: pytest.MonkeyPatch) -> None:
    # Keep the simulation's own state check from noticing first.
    monkeypatch.setattr(StateChecks, "_compare_state", lambda *_: None)
    one = calling(*[("set", "v1")] * 10, clients=2, verify_every_ms=100)
    stopped = set()
    for seed in range(1, 9):
        with VARIANTS["state_drifts"].apply():
            violation = simulate(msgspec.structs.replace(one, seed=seed)).violation
        if violation is not None:
            stopped.add(violation.invariant)
            assert "diverged from the quorum, so the replica has stopped permanently" in violation.text
    assert stopped == {"no needless stop"}


def test_hash_check_passes_repeatedly_for_identical_replicas() -> None:
    result = simulate(calling(*[("set", "v1"), ("add", "n1")] * 10, clients=2, verify_every_ms=100))
    assert result.violation is None
    assert result.event_counts["agreed"] >= 3
