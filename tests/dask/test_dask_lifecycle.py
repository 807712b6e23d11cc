"""One seed of the life-cycle suite. `make dask-lifecycle` runs many."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.dask.lifecycle_workload import most_at_once

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


def run_suite(*arguments):
    return subprocess.run(
        [sys.executable, "-m", "tests.dask.lifecycle", "--first-seed", "376", *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )


def test_objects_keep_invariants_through_dask_life_cycle():
    run = run_suite()
    assert run.returncode == 0, run.stdout + run.stderr
    assert all(event in run.stdout for event in ("retire_worker", "rerun_setup", "restart_workers"))


def test_suite_catches_plugin_that_closes_client_under_tasks():
    run = run_suite("--broken", "--events", "rerun_setup")
    assert run.returncode == 1
    assert "'holders succeed': " in run.stdout, run.stdout + run.stderr


@pytest.mark.parametrize(("writers", "most"), [("aabbc", 1), ("aba", 2), ("ababcb", 2), ("abcba", 3)])
def test_checker_counts_overlapping_writers(writers, most):
    assert most_at_once(writers) == most
