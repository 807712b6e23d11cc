"""End-to-end test of the mutation tool on a one-module project."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

MODULE = """
def is_full(used: int, size: int) -> bool:
    return used >= size


def next_one(number: int) -> int:
    while number < 0:
        number += 1
    return number


def doubled(number: int) -> int:
    return number + number


def never_called() -> int:
    return 1
"""
TESTS = """
import pytest
from small_module import is_full, next_one

@pytest.mark.parametrize("used", [0, 2])
def test_is_full_above_size_and_not_below(used):
    assert is_full(used, 1) == bool(used)

@pytest.mark.parametrize("number", [-3, -2])
def test_next_one_counts_negative_number_up_to_zero(number):
    assert next_one(number) == 0

def test_that_fails_without_mutant():
    assert not is_full(1, 1)
"""
TESTS_WITH_PROCESSES = """
import subprocess, sys

def test_doubled_prints_twice_the_number_in_subprocess():
    program = "import small_module; print(small_module.doubled(2))"
    assert subprocess.run([sys.executable, "-c", program], capture_output=True).stdout == b"4\\n"
"""
CHAOS_TESTS = """
import pytest, raftcoord

pytest.register_assert_rewrite("small_module")  # as pytest does for raftcoord, which is a plugin
import small_module

@pytest.mark.raftcoord_seeds(0)
def test_worker_stores_twice_the_number(raftcoord_chaos):
    raftcoord_chaos.run(lambda: raftcoord.Variable("n").set(small_module.doubled(2)), kinds=())
    assert raftcoord.Variable("n").get() == 4, "wrong number"
"""
COMMAND = """
import sys
from pathlib import Path
from mutation import runner
from mutation.__main__ import main
from mutation.project import Project
runner.SPARE_CPU_S = 0.7  # each endless loop takes so long
here = Path(sys.argv[1])
places = {"small_module.py": ("test_proc*.py",)}
project = Project(here, ".", places, ("test_small.py",), range(0), Path("equivalent.toml"))
raise SystemExit(main(sys.argv[2:], project))
"""
MAIN = "raise SystemExit"
NO_BUDGET = """
from dataclasses import replace
from mutation import coverage_map
coverage_map.FILE_CPU_S_MAX = runner.TESTS_CPU_S_MAX = -1
project = replace(project, models=("test_small.py::test_is_full",))
"""
NO_TIME_LIMITS = """
from mutation import coverage_map
coverage_map.PROCESSES_S_MAX = runner.PROCESSES_S_MAX = runner.SPARE_CPU_S = 600
"""
EQUAL = """
[[equal]]
function = "small_module.py:next_one"
change = '''
- while number < 0:
+ while number <= 0:
'''
reason = "not true, but this is only a test"

[[equal]]
function = "small_module.py:is_full"
change = "- gone"
reason = "its change cannot be made any more"
"""


def mutate(directory: Path, *arguments: str, program: str = COMMAND) -> subprocess.CompletedProcess[str]:
    (directory / "pytest.ini").write_text("[pytest]\nfilterwarnings = error")  # as in this repository
    command = [sys.executable, "-c", program, str(directory), "--jobs", "2", *arguments]
    path = f"{Path(__file__).parents[3]}/tools:{directory}"
    return subprocess.run(
        command,
        capture_output=True,
        text=True,
        timeout=120,
        env={"PYTHONPATH": path, "TMPDIR": str(directory)},
    )


def test_model_test_kills_mutants_although_time_budgets_are_spent(tmp_path: Path) -> None:
    (tmp_path / "small_module.py").write_text(MODULE)
    (tmp_path / "test_small.py").write_text(TESTS)
    (tmp_path / "equivalent.toml").write_text("")
    ended = mutate(tmp_path, "--function", "is_full", program=COMMAND.replace(MAIN, NO_BUDGET + MAIN))
    assert "test_small.py: dropped 2 of 5" in ended.stdout, ended.stdout + ended.stderr
    assert "\n1 survived" in ended.stdout, "only the boundary"


def test_chaos_test_kills_mutants_in_its_forked_runs(tmp_path: Path) -> None:
    (tmp_path / "small_module.py").write_text(MODULE)
    (tmp_path / "test_processes.py").write_text(CHAOS_TESTS)
    (tmp_path / "equivalent.toml").write_text("")
    program = COMMAND.replace(MAIN, NO_TIME_LIMITS + MAIN)
    ended = mutate(tmp_path, "--function", "doubled", "--tests", "test_processes.py", program=program)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert "wrong number" in (tmp_path / ".mutation/results.json").read_text()


def test_mutation_tester_reports_survivors_and_leaves_source_unchanged(tmp_path: Path) -> None:
    (tmp_path / "small_module.py").write_text(MODULE)
    (tmp_path / "test_small.py").write_text(TESTS)
    (tmp_path / "test_processes.py").write_text(TESTS_WITH_PROCESSES)
    (tmp_path / "equivalent.toml").write_text(EQUAL)
    ended = mutate(tmp_path)
    assert ended.returncode == 1, ended.stdout + ended.stderr
    assert "- return used >= size\n+ return used > size\n" in ended.stdout, "no test covers the boundary"
    assert "- return 1\n+ return 2\n" in ended.stdout, "no test reaches it"
    assert "return size >= used" not in ended.stdout, "killed by a failing test"
    assert "return number - number" not in ended.stdout, "killed by a subprocess's wrong output"
    assert "while number <= 0" not in ended.stdout, "marked as equivalent"
    assert "- number += 1\n+ pass" not in ended.stdout, "killed by a timeout"
    assert "test_small.py: dropped 1 of 5" in ended.stdout
    assert "stale mark" in ended.stderr
    assert "- gone" in ended.stderr
    assert (tmp_path / "small_module.py").read_text() == MODULE
    assert not list(tmp_path.glob("mutant-*"))
    again = mutate(tmp_path, "--again")
    assert "return used > size" in again.stdout
    assert "3 mutants" in again.stdout
