"""A seed gives the same run in every interpreter, regardless of set order and string hashing."""

import os
import subprocess
import sys

import pytest

from raftcoord.objects.queue.handles.last_failure import reason_of
from simulator.os_patches import with_os_patches

pytestmark = pytest.mark.slow

SEEDS = (87, 107)  # two of the fastest
RECOVERY_SEED = 1
PROGRAM = f"""
from simulator.scenarios.generate import generate_recovery
from simulator.simulation import simulate

print(hash("salted"))
for scenario in (*{SEEDS}, generate_recovery({RECOVERY_SEED})):
    result = simulate(scenario)
    print(result.seed, result.hash, result.steps, result.entries, result.violation)
"""


def _run(hash_seed: int) -> tuple[str, list[str]]:
    environment = {**os.environ, "PYTHONHASHSEED": str(hash_seed)}
    command = [sys.executable, "-c", PROGRAM]
    output = subprocess.run(command, env=environment, check=True, capture_output=True, text=True).stdout
    salted, *lines = output.splitlines()
    return salted, lines


def test_simulation_is_deterministic_across_python_hash_seeds() -> None:
    (salted, lines), (other_salted, other_lines) = _run(1), _run(2)
    assert salted != other_salted
    assert lines == other_lines
    assert [int(line.split()[0]) for line in lines] == [*SEEDS, RECOVERY_SEED]
    assert all(line.endswith(" None") for line in lines)


def test_simulated_nack_reason_is_independent_of_source_location() -> None:
    reasons = []
    for path, source in (("/one/worker.py", "1 / 0"), ("/another/checkout/worker.py", "\n1 / 0")):
        try:
            exec(compile(source, path, "exec"))
        except ZeroDivisionError as error:
            with with_os_patches():
                reasons.append(reason_of(error))
    assert reasons[0] == reasons[1]
    assert reasons[0].details
