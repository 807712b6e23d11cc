"""Real workloads finish exactly while threads pause at random, and the same check catches known races."""

import pytest

from raftcoord import LocalCluster
from tests.thread_pauses.runner import WORKLOADS, run_workload

pytestmark = pytest.mark.slow

SEEDS_MAX = 20  # a broken variant is usually caught by its first seed


@pytest.fixture(scope="module")
def address():
    with LocalCluster(1) as cluster:
        yield cluster.address


@pytest.mark.parametrize("workload", WORKLOADS)
def test_workload_is_exact_while_threads_pause(address, workload):
    if problem := run_workload(address, workload, seed=1, size=150):
        pytest.fail(problem, pytrace=False)


@pytest.mark.parametrize(
    ("variant", "workload", "symptom"),
    [
        ("read_prefetch_limit_twice", "celery_worker", "count must be between 1 and 1000"),
        ("register_watch_late", "celery_results", "stalled after"),
        pytest.param(
            "cancel_awaited_watch", "celery_shared_waits", "stalled after", marks=pytest.mark.sampled
        ),
    ],
)
def test_pauses_expose_race(address, variant, workload, symptom):
    stall_s = 5 if symptom == "stalled after" else 60
    problems = (run_workload(address, workload, seed, 200, variant, stall_s) for seed in range(1, SEEDS_MAX))
    assert symptom in next(filter(None, problems), "no seed failed")
