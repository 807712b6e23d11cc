"""`Queue.work` finishes every job under faults, and the search finds a handler that is not idempotent."""

import asyncio
import time
from collections import Counter

import pytest

from raftcoord import Client, Queue, Variable, aio

pytestmark = pytest.mark.slow
JOBS = range(6)


def blocking_worker(concurrency, done):
    def handle(claim):
        if (claim.value, claim.deliveries) == (1, 1):
            raise ValueError("the first delivery fails")
        time.sleep(0.3 * (claim.value % 3))
        done[claim.value] += 1

    def worker():
        with Client(session_ttl="2s"):
            Queue("jobs").work(handle, concurrency=concurrency)

    return worker


def asyncio_worker(concurrency, done):
    async def handle(claim):
        if (claim.value, claim.deliveries) == (1, 1):
            raise ValueError("the first delivery fails")
        await asyncio.sleep(0.3 * (claim.value % 3))
        done[claim.value] += 1

    async def worker():
        async with aio.Client(session_ttl="2s"):
            await aio.Queue("jobs").work(handle, concurrency=concurrency)

    return worker


@pytest.mark.raftcoord_seeds(2)
@pytest.mark.parametrize(
    ("make_worker", "concurrency"), [(blocking_worker, 1), (blocking_worker, 3), (asyncio_worker, 3)]
)
def test_workers_finish_every_job(raftcoord_chaos, make_worker, concurrency):
    done, jobs = Counter(), Queue("jobs", retry_delay=0.1)
    jobs.put_many(JOBS)
    worker = make_worker(concurrency, done)
    raftcoord_chaos.run(worker, worker, until=lambda: not jobs.unfinished())
    assert set(done) == set(JOBS)


@pytest.mark.xfail(strict=True, raises=pytest.fail.Exception, reason="a redelivered job adds again")
def test_handler_that_is_not_idempotent_is_exposed(raftcoord_chaos):
    def worker():
        with Client(session_ttl="2s"):
            Queue("jobs").work(lambda claim: Variable("total").add(claim.value), concurrency=2)

    jobs = Queue("jobs")
    jobs.put_many([1, 2])
    raftcoord_chaos.run(worker, until=lambda: not jobs.unfinished())
    assert Variable("total").get() == 3


@pytest.mark.raftcoord_seeds(1)
@pytest.mark.parametrize("has_own_loop", [False, True])
def test_tasks_can_start_eagerly_as_in_production(raftcoord_chaos, has_own_loop):
    async def worker():
        loop = asyncio.get_running_loop()
        assert loop.get_task_factory() is None  # with a factory, `work` starts no task eagerly
        async with aio.Client():
            await aio.Variable("started").set(True)
        assert loop.create_task(_at_once(), eager_start=True).done()

    raftcoord_chaos.run((lambda: asyncio.run(worker())) if has_own_loop else worker)


async def _at_once():
    pass
