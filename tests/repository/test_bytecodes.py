"""The limit on the bytecodes per call. Each count runs in a new process, which no other test has changed."""

import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.scenarios import bytecodes

needs_record = pytest.mark.skipif(
    bytecodes.PYTHON not in bytecodes.read_record(),
    reason=f"no bytecode counts are recorded for Python {bytecodes.PYTHON}; run `make bytecodes`",
)

WASTEFUL_LEADER = """
from raftcoord.server.proposals.batcher import Batcher

def submit(*arguments, original=Batcher.submit, **options):
    for _ in range(60):
        pass
    return original(*arguments, **options)

Batcher.submit = submit
"""


def count(*arguments: str, patch: str = "") -> subprocess.CompletedProcess[str]:
    program = f"{patch}\nimport {bytecodes.__name__} as bytecodes\nraise SystemExit(bytecodes.main())"
    root = Path(bytecodes.__file__).parents[2]
    return subprocess.run(
        [sys.executable, "-c", program, *arguments], cwd=root, capture_output=True, text=True
    )


@pytest.mark.slow
@needs_record
def test_bytecodes_per_call_stay_within_recorded_counts() -> None:
    result = count()
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.slow
@needs_record
def test_bytecode_limit_rejects_wasteful_leader() -> None:
    result = count("set", patch=WASTEFUL_LEADER)
    assert result.returncode == 1
    assert result.stderr.startswith("set: the leader runs ")


def test_bytecode_record_has_every_load_for_every_python() -> None:
    assert {tuple(counts) for counts in bytecodes.read_record().values()} == {tuple(bytecodes.LOADS)}


@pytest.mark.parametrize(("runs", "is_rejected"), [(900, False), (1030, False), (1031, True)])
def test_bytecode_limit_allows_three_percent(runs: int, is_rejected: bool) -> None:
    found = list(bytecodes.regressions({"get": {"client": runs}}, {"get": {"client": 1000}}))
    assert len(found) == is_rejected


@pytest.mark.parametrize(("runs", "is_rejected"), [(8, False), (9, True)])
def test_bytecode_limit_allows_small_count_to_round_up(runs: int, is_rejected: bool) -> None:
    found = list(bytecodes.regressions({"get": {"follower": runs}}, {"get": {"follower": 7}}))
    assert len(found) == is_rejected
