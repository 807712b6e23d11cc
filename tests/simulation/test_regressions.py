"""Regression tests: minimized scenarios that once violated an invariant.

Unlike a seed, a stored scenario does not change when `generate.py` does.
"""

from pathlib import Path

import pytest

from simulator.scenarios.scenario import decode
from simulator.simulation import simulate

pytestmark = pytest.mark.slow

SCENARIOS = sorted((Path(__file__).parent / "regressions").glob("*.json"))


@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_regression_scenario_has_no_violation(path: Path) -> None:
    result = simulate(decode(path.read_bytes()))
    assert result.violation is None, f"python -m simulator --scenario {path} --trace: {result.violation}"


def test_regression_scenario_directory_is_not_empty() -> None:
    assert SCENARIOS
