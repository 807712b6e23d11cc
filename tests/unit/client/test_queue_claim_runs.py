"""The claims of one response share one record and one acknowledgement, and `work` starts its jobs eagerly."""

import asyncio
import gc
import weakref

import pytest

from raftcoord import LockLost, aio
from raftcoord.client.fencing.context import in_force
from raftcoord.objects.queue import operations as ops
from tests.support.autojump_loop import run
from tests.support.fake_replica import lose_session
from tests.support.queue_helpers import filled, hold_back, waiting, work


async def test_core_has_one_record_until_the_last_claim_of_a_batch_ends():
    async with filled(3) as (_, jobs):
        claims, core = await jobs.claim_many(3), jobs.client.core
        for claim in claims[:2]:
            await claim.ack()
        assert (len(core.grants()), [hold.fence for hold in core.holds()]) == (1, [claims[2].fence])
        await claims[2].ack()
        assert (core.grants(), core.final_releases()) == ([], {})


async def test_lost_session_is_reported_for_each_open_claim_of_a_batch():
    async with filled(3) as (peer, jobs):
        losses = []
        claims = await jobs.claim_many(3, on_lost=lambda: losses.append(True))
        await claims[0].ack()
        await lose_session(peer, jobs.client, session=8)
        assert (len(losses), jobs.client.core.grants()) == (2, [])
        with pytest.raises(LockLost):
            await claims[1].ack()


async def test_long_job_keeps_no_other_claim_of_its_batch_alive():
    async with filled(2) as (_, jobs):
        long_job, short_job = await jobs.claim_many(2)
        await short_job.ack()
        assert long_job._holdings.run.members == {long_job._holdings}
        reference = weakref.ref(short_job)
        del short_job
        assert reference() is None


async def test_refused_token_is_explained_and_the_rest_of_its_batch_is_acknowledged():
    async def take_back_the_second(claims):
        async for claim in claims:
            async with claim:
                if claim.value == 0:
                    await jobs.take_back(claim.fence + 1, delay="1h")

    async with filled(3) as (peer, jobs):
        with pytest.raises(LockLost, match="taken back"):
            await take_back_the_second(jobs.claims(0, prefetch=3, ack_with_next=True))
        (batch,), (single,) = peer.asked(ops.AckMany), peer.asked(ops.Ack)
        assert (single.fence, await waiting(jobs)) == (batch.fences[1], [(1, 1)])


async def test_batch_is_not_acknowledged_again_after_a_long_outage(caplog):
    async with filled(3) as (peer, jobs):
        asyncio.get_running_loop().call_later(120, hold_back(peer, ops.AckMany))
        assert await work(jobs.claims(0, prefetch=3)) == [0, 1, 2]
        assert len({request.sequence for request in peer.of(ops.AckMany)}) == 1
        assert (peer.asked(ops.Ack), "release_failed" in caplog.text) == ([], False)


async def test_each_queue_of_a_group_gets_one_acknowledgement():
    async with filled(0) as (peer, jobs):
        mails = aio.Queue("mails", client=jobs.client)
        for priority in range(4):
            await (jobs, mails)[priority % 2].put(priority, priority=priority)
        assert await work(aio.QueueGroup([jobs, mails], client=jobs.client).claims(0, prefetch=4)) == [
            3,
            2,
            1,
            0,
        ]
        assert [len(batch.fences) for batch in peer.asked(ops.AckMany)] == [2, 2]
        assert await jobs.unfinished() == await mails.unfinished() == 0


async def test_grouped_claims_of_a_batch_are_fenced_by_their_own_tokens():
    async with filled(0) as (_, jobs):
        gc.collect()
        before, fences = set(in_force), []
        for group in "abc":
            await jobs.put(group, group=group)
        async for claim in jobs.claims(0, prefetch=3):
            async with claim:
                fences.append(claim._fence)
                assert claim._fence.hold.fence == claim.fence
        assert (len(fences), in_force) == (3, before)  # lifted, although this test still refers to them


# Eager jobs.


def old_factory(loop, coroutine, *, name=None, context=None):
    return asyncio.Task(coroutine, loop=loop, name=name, context=context)


@pytest.mark.parametrize(
    ("factory", "is_eager"), [(None, True), (old_factory, False), (asyncio.eager_task_factory, True)]
)
async def test_each_job_has_its_own_task_with_any_task_factory(factory, is_eager):
    tasks, others_seen = [], []

    async def handle(claim):
        tasks.append(asyncio.current_task())
        others_seen.append(sum("_run_job" in repr(task) for task in asyncio.all_tasks()) > 1)

    async with filled(6) as (_, jobs):
        asyncio.get_running_loop().set_task_factory(factory)
        await jobs.work(handle, concurrency=4, timeout=0)
        assert (len(set(tasks)), await jobs.unfinished()) == (6, 0)
        assert any(others_seen) != is_eager


async def test_failing_task_factory_ends_the_worker_and_costs_no_delivery():
    def factory(loop, coroutine, **options):
        if "_run_job" in coroutine.__qualname__:
            coroutine.close()
            raise MemoryError
        return asyncio.Task(coroutine, loop=loop, **options)

    async with filled(2) as (_, jobs):
        asyncio.get_running_loop().set_task_factory(factory)
        with pytest.raises(MemoryError):
            await jobs.work(asyncio.sleep, concurrency=2)
        assert await waiting(jobs) == [(0, 0), (1, 0)]


async def test_eager_job_that_cancels_itself_fails_only_its_own_delivery():
    async def handle(claim):
        if claim.value == 0:
            asyncio.current_task().cancel()
            await asyncio.sleep(1)

    async with filled(3, retry_delay="1h") as (_, jobs):
        await jobs.work(handle, concurrency=3, timeout=0)
        assert await waiting(jobs) == [(0, 1)]


async def test_task_factory_that_is_set_under_a_running_worker_is_used():
    async def handle(claim):
        asyncio.get_running_loop().set_task_factory(old_factory)

    async with filled(3) as (_, jobs):
        await jobs.work(handle, timeout=0)
        assert await jobs.unfinished() == 0


@pytest.mark.parametrize("concurrency", [1, 2])
async def test_eager_job_that_fails_after_ctrl_c_counts_no_delivery(concurrency):
    async def handle(claim):
        worker.cancel()  # as the signal handler of `asyncio.run` does
        raise OSError("the signal has also ended a subprocess")

    async with filled(2, deliveries_max=1) as (_, jobs):
        worker = asyncio.create_task(jobs.work(handle, concurrency=concurrency))
        await asyncio.wait([worker])
        assert (worker.cancelled(), await waiting(jobs)) == (True, [(0, 0), (1, 0)])


async def test_worker_that_an_eager_job_has_cancelled_claims_no_more():
    async def handle(claim):
        worker.cancel()

    async with filled(2) as (peer, jobs):
        sent, answers = [], peer.answers
        peer.answers = lambda request: sent.append(type(request.operation)) or answers(request)
        worker = asyncio.create_task(jobs.work(handle))
        await asyncio.wait([worker])
        assert (worker.cancelled(), sent) == (True, [ops.ClaimStamped, ops.Ack])


async def test_worker_in_a_task_that_was_cancelled_earlier_counts_failed_deliveries():
    async def handle(claim):
        raise OSError

    async def drain():
        asyncio.current_task().cancel()
        with pytest.raises(asyncio.CancelledError):
            await asyncio.sleep(1)
        await asyncio.wait_for(jobs.work(handle, timeout=0), 5)

    async with filled(1, retry_delay="1h") as (_, jobs):
        await asyncio.create_task(drain())
        assert await waiting(jobs) == [(0, 1)]


def test_keyboard_interrupt_in_an_eager_job_starts_no_other_job():
    async def handle(claim):
        started.append(claim.value)
        raise KeyboardInterrupt

    async def main():
        async with filled(2) as (_, jobs):
            await jobs.work(handle, concurrency=2)

    started = []
    with pytest.raises(KeyboardInterrupt):
        run(main())
    assert started == [0]
