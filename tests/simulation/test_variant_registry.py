"""Every broken variant has a stored scenario, and every invariant has a variant or a test of its own."""

from pathlib import Path

from simulator.checks.invariants import INVARIANTS
from simulator.scenarios.generate import PROFILES
from tests.simulation.broken import VARIANTS
from tests.simulation.catches import DIRECTORY, load

STORED = {path.stem: load(path.stem) for path in DIRECTORY.glob("*.json")}

TESTED_IN_ISOLATION = {
    "deliveries are counted": "test_history_checks.py",
    "election safety": "test_raft_checks.py",
    "group order": "test_group_check.py",
    "nothing is left of ended clients": "test_world_checks.py",
    "one cluster serves": "test_world_checks.py",
    "progress": "test_world_checks.py",
    "real time": "test_oracle.py",
    "replicated entries are durable": "test_raft_checks.py",
    "simulation": "test_world_checks.py",
    "workers": "test_group_check.py",
}


def test_every_variant_is_documented():
    assert [name for name, variant in VARIANTS.items() if not variant.what] == []


def test_variants_and_stored_scenarios_match():
    assert STORED.keys() == VARIANTS.keys(), "run `make record-variants`, or delete the unused scenario"
    assert {catch.profile for catch in STORED.values()} <= PROFILES.keys()


def test_every_invariant_has_a_variant_or_its_own_test():
    assert INVARIANTS.keys() - {catch.invariant for catch in STORED.values()} == TESTED_IN_ISOLATION.keys()
    for invariant, file in TESTED_IN_ISOLATION.items():
        assert f'"{invariant}"' in Path(__file__).with_name(file).read_text("utf-8")
