"""A blocked lock must neither stop the `fenced` workload for a whole run, nor go unnoticed."""

import asyncio
import time
from contextlib import closing

import pytest

from jepsen_tests.clients.objects import connect
from jepsen_tests.clients.worker import Worker
from jepsen_tests.history import FINAL, Recorder, read_events
from jepsen_tests.settings import Settings
from jepsen_tests.verdict import check_history
from jepsen_tests.workloads.fenced import WORKLOAD
from raftcoord import LocalCluster, aio

pytestmark = pytest.mark.slow


async def block_first_lock(address, history, *, is_released):
    session = await connect("aio", address, "worker", 30, 30)
    with closing(Recorder(history)) as recorder:
        worker, final = (
            Worker(
                Settings(workload="fenced"), name, number, 0, session.objects(), recorder, history.parent, 30
            )
            for number, name in enumerate(("0:aio", f"1:{FINAL}"))
        )
        async with aio.Client(address) as holder:
            recorder.start_ns = time.monotonic_ns()
            await WORKLOAD.step(worker)
            lock = aio.Lock(next(read_events(history))["key"], client=holder)
            await lock.acquire()
            recorder.start_ns -= 5 * 10**9
            await WORKLOAD.step(worker)
            if is_released:
                await lock.release()
            await WORKLOAD.final_read(final, {"increment": {event["key"] for event in read_events(history)}})
    await session.close()


@pytest.mark.parametrize(("is_released", "problems"), [(True, []), (False, ["locks are released"])])
def test_fenced_workload_leaves_a_blocked_lock_and_checks_it_at_the_end(tmp_path, is_released, problems):
    history = tmp_path / "history"
    with LocalCluster(1) as cluster:
        asyncio.run(block_first_lock(cluster.address, history, is_released=is_released))
    analysis = check_history("fenced", list(read_events(history)))
    assert analysis.counts["increment"] == {"ok": 2}
    assert [problem.what for problem in analysis.problems] == problems
