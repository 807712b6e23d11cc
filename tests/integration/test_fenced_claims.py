"""Grouped claims fence their jobs in the blocking API, and in threads."""

import asyncio
import contextlib
import contextvars
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftcoord import Client, LockLost, Queue, Variable, aio

pytestmark = pytest.mark.slow


@pytest.fixture
def queue(cluster):
    with Client(cluster.address, namespace=uuid.uuid4().hex):
        queue = Queue("jobs", group_limit=1, retry_delay="1h")
        queue.put("paid", group="order")
        yield queue


def is_rejected(variable):
    with contextlib.suppress(LockLost):
        return not variable.add()
    return True


def block(queue, job):
    with queue.claim() as claim:
        job(claim)


def bare(queue, job):
    job(claim := queue.claim())
    claim.ack()


def batch(queue, job):
    with queue.claim_many(5) as (claim,):
        assert claim.value == "paid"
        job(claim)


def loop(queue, job):
    for claim in queue.claims():
        job(claim)
        claim.nack()
        break


def prefetching_loop(queue, job):
    with contextlib.closing(queue.claims(prefetch=2)) as claims, next(claims) as claim:
        job(claim)


def handed_over(queue, job):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda claim: (claim.value, job(claim)), claim := queue.claim()).result()
    claim.ack()


def work(queue, job, concurrency=1):
    queue.work(lambda claim: (queue.stop_claims(), job(claim)), concurrency=concurrency)


def threaded_work(queue, job):
    work(queue, job, 2)


@pytest.mark.parametrize(
    "form", [block, bare, batch, loop, prefetching_loop, handed_over, work, threaded_work]
)
def test_job_cannot_write_after_loss_and_its_worker_can(queue, form):
    total, seen, contexts = Variable("total"), [], []

    def job(claim):
        seen.append(is_rejected(total))
        queue.take_back(claim.fence)
        seen.append(is_rejected(total))
        contexts.append(contextvars.copy_context())

    with contextlib.suppress(LockLost):
        form(queue, job)
    with ThreadPoolExecutor(1) as pool:
        seen.append(pool.submit(contexts[0].run, is_rejected, total).result())
        seen.append(pool.submit(contextvars.copy_context().run, is_rejected, total).result())
    assert [*seen, is_rejected(total)] == [False, True, True, False, False]


@pytest.mark.parametrize("copies_context", [True, False])
def test_thread_of_cancelled_worker_cannot_write_through_a_blocking_client(queue, copies_context):
    total, started, resume, seen = Variable("total"), threading.Event(), threading.Event(), []

    def job(claim):
        seen.append(claim.value)
        started.set()
        assert resume.wait(60)
        seen.append(is_rejected(total))

    async def handle(claim):
        in_executor = asyncio.get_running_loop().run_in_executor
        await (asyncio.to_thread(job, claim) if copies_context else in_executor(None, job, claim))

    async def main():
        async with aio.Client(queue.client.address, namespace=queue.client.namespace):
            worker = asyncio.create_task(aio.Queue("jobs").work(handle))
            assert await asyncio.to_thread(started.wait, 60)
            worker.cancel()
            await asyncio.wait([worker])
        resume.set()

    asyncio.run(main())
    assert seen == ["paid", True]
