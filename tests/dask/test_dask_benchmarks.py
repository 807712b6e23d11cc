"""The Dask benchmarks run, and additional handles need no extra connections or threads."""

import pytest
from distributed import Client

from benchmarks.dask import contended, handles, objects

pytestmark = pytest.mark.slow


HANDLES = 2000
CALLS = {
    f"{call}, {where}"
    for call in ("Variable.set", "Variable.get", "Queue.put", "Queue.get", "Lock.acquire", "Lock.release")
    for where in ("client", "task")
}


@pytest.mark.parametrize("system", ["raftcoord", "dask"])
def test_dask_benchmark_times_each_call_locally_and_in_task(client: Client, system: str) -> None:
    times_ms = objects.measure(client, system, count=3)
    assert times_ms.keys() == CALLS
    assert all(len(times) == 3 and min(times) > 0 for times in times_ms.values())


@pytest.mark.parametrize("system", ["raftcoord", "dask"])
def test_dask_benchmark_runs_contended_jobs(client: Client, system: str) -> None:
    assert contended.measure(client, system, count=16).keys() == {
        "locked increments",
        "add, in looping tasks",
        "add, once per task",
        "draining a queue",
    }


def test_thousands_of_dask_handles_share_one_client(client: Client) -> None:
    found = handles.measure(client, "raftcoord", HANDLES)
    [connections] = found["handles, connections"]
    assert 1 <= connections <= 3  # to the leader, and a standby connection to each follower
    assert found["handles, extra threads"] == [0]
