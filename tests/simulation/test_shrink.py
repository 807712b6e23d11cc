"""Shrinking finds the smallest failing scenario in a bounded number of runs."""

import itertools
from collections.abc import Callable

import msgspec
import pytest

from raftcoord.objects.variable.state import Variables
from raftcoord.testing.world.violation import Violation
from simulator import shrink
from simulator.scenarios.generate import generate
from simulator.scenarios.scenario import ClientPlan, Scenario
from simulator.shrink import Shrinker
from simulator.simulation import Result, simulate
from tests.simulation.small_scenarios import fault, scenario, steps

pytestmark = pytest.mark.slow

Fails = Callable[[Scenario], bool]


def _kinds(one: Scenario) -> list[str]:
    calls = [step.kind for plan in one.clients for step in itertools.chain(*plan.threads)]
    return [each.kind for each in one.faults] + calls


def _size(one: Scenario) -> int:
    return len(_kinds(one)) + len(one.clients) + sum(len(plan.threads) for plan in one.clients)


class SimulateStub:
    """A stub for `simulate` that decides immediately whether a scenario fails."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, fails: Fails) -> None:
        self.fails = fails
        self.tried: list[Scenario] = []
        monkeypatch.setattr(shrink, "simulate", self)

    def __call__(self, one: Scenario) -> Result:
        self.tried.append(one)
        violation = Violation("name", "text") if self.fails(one) else None
        return Result(one.seed, violation, 0, 0, 1.0, 1.0, 1.0, 0, 0, 0)


def test_shrinker_drops_unneeded_faults_and_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    needed = {"crash", "rot", "add", "lock"}
    SimulateStub(monkeypatch, lambda one: needed <= set(_kinds(one)))
    faults = [fault(kind) for kind in ("crash", "stop", "pause", "rot", "reset", "stall", "crash")]
    smallest = Shrinker(scenario(*faults, clients=3, rounds=3), runs_max=2000).run()
    assert sorted(_kinds(smallest)) == ["add", "crash", "lock", "rot"]
    assert _size(smallest) <= 4 + 2 + 2
    assert smallest.settings == scenario().settings


def test_shrinker_can_reduce_scenario_to_empty(monkeypatch: pytest.MonkeyPatch) -> None:
    SimulateStub(monkeypatch, lambda one: True)
    smallest = Shrinker(generate(3)).run()
    assert (smallest.faults, smallest.clients) == ((), ())


def test_shrinker_result_is_locally_minimal(monkeypatch: pytest.MonkeyPatch) -> None:
    def fails(one: Scenario) -> bool:
        kinds = _kinds(one)
        return kinds.count("set") >= 3 or (kinds.count("put") >= 2 and "take" in kinds)

    stub = SimulateStub(monkeypatch, fails)
    smallest = Shrinker(scenario(fault("crash"), clients=3, rounds=2), runs_max=5000).run()
    assert sorted(_kinds(smallest)) in (["set"] * 3, ["put", "put", "take"])
    stub.tried.clear()
    assert Shrinker(smallest).run() == smallest
    assert all(not fails(one) and _size(one) < _size(smallest) for one in stub.tried)


def test_shrinker_reports_each_smaller_scenario(monkeypatch: pytest.MonkeyPatch) -> None:
    stub = SimulateStub(monkeypatch, lambda one: "add" in _kinds(one))
    reported: list[Scenario] = []
    first = scenario(fault("crash"), rounds=2)
    shrinker = Shrinker(first, on_shrunk=lambda one, result: reported.append(one))
    smallest = shrinker.run()
    sizes = [_size(one) for one in (first, *reported)]
    assert sizes == sorted(sizes, reverse=True)
    assert len(set(sizes)) == len(sizes)
    assert all("add" in _kinds(one) for one in reported)
    assert reported[-1] == smallest == shrinker.scenario
    assert shrinker.runs == len(stub.tried)


@pytest.mark.parametrize("runs_max", [0, 1, 7, 50])
def test_shrinker_respects_run_limit(runs_max: int, monkeypatch: pytest.MonkeyPatch) -> None:
    stub = SimulateStub(monkeypatch, lambda one: _kinds(one).count("add") >= 4)
    smallest = Shrinker(scenario(clients=3, rounds=5), runs_max=runs_max).run()
    assert len(stub.tried) == runs_max
    assert _kinds(smallest).count("add") >= 4


def test_shrinker_leaves_passing_scenario_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    stub = SimulateStub(monkeypatch, lambda one: False)
    one = scenario(fault("crash"))
    assert Shrinker(one).run() == one
    assert stub.tried


@pytest.mark.parametrize(
    "kind",
    ["kill_client", "pause_client", "cut_client", "fade_client", "break_call", "cancel_tasks", "jump_clock"],
)
def test_simulation_tolerates_fault_targeting_removed_client(kind: str) -> None:
    one = scenario(fault(kind, "c2", at_ms=50, last_ms=50), clients=1, heal_ms=300)
    assert simulate(one).violation is None


def test_simulation_finishes_with_clients_without_calls() -> None:
    one = msgspec.structs.replace(scenario(), clients=(ClientPlan(), ClientPlan(threads=((), ()))))
    assert simulate(one).violation is None


def test_shrinker_minimizes_real_state_machine_bug(monkeypatch: pytest.MonkeyPatch) -> None:
    delete = Variables._delete
    monkeypatch.setattr(Variables, "_delete", lambda *arguments: (delete(*arguments)[0], False))
    calls = (("set", "v1"), ("get", "v1"), ("delete", "v1"), ("set", "v2"), ("delete", "v2"))
    plan = ClientPlan(threads=(steps(*calls),))
    one = msgspec.structs.replace(scenario(fault("crash"), heal_ms=400), clients=(plan, plan))
    smallest = Shrinker(one).run()
    violation = simulate(smallest).violation
    assert violation is not None
    assert violation.invariant == "machine"
    assert _kinds(smallest) in (["set", "delete"], ["delete", "set"])
