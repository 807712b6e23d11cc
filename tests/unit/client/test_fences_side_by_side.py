"""Several fences in one task or thread: the end of one neither lifts the others, nor stops the next job."""

import asyncio
import contextvars

import pytest

from raftcoord import LockLost, SessionLost, aio
from raftcoord.client.fencing import context as fencing
from raftcoord.client.fencing import writes
from tests.support.autojump_loop import let_pass
from tests.support.fenced_writes import client_of, outcome
from tests.support.server_harness import serving


async def queue_of(*groups):
    queue = aio.Queue("jobs", time_limit=5, retry_delay="1h")
    for number, group in enumerate(groups):
        await queue.put(number, group=group)
    return queue


def add(client=None):
    return outcome(aio.Variable("x", client).add())


def lose_session_during_next_write(client):
    client.core.disconnect("test")
    asyncio.get_running_loop().call_soon(client.core.on_session_lost, client.core.session, "test")


async def test_release_of_one_lock_leaves_its_owner_fenced_by_the_other_in_any_context(server):
    async with client_of(server) as client, aio.Lock("outer"):
        async with aio.Lock("inner"):
            pass
        fences = contextvars.Context().run(writes.for_write, client.core)
        assert [fence.what for fence in fences] == ["lock 'outer'"]


async def test_buffered_write_of_a_released_lock_fails_with_its_session(server):
    async with client_of(server) as client:
        async with aio.Lock("l"):
            fences = writes.for_write(client.core)
        lose_session_during_next_write(client)
        with fencing.fenced_by(fences):
            assert await add() is SessionLost


@pytest.mark.parametrize("form", ["blocking"])
@pytest.mark.parametrize("fails", [False, True])
async def test_lock_that_a_job_leaves_held_does_not_fence_the_next_job(rig, fails):
    def handler(claim):
        counts.append(len(fencing.current.get().fences))
        locks.append(lock := rig.api.Lock(claim.value, rig.worked.client))
        lock.acquire()
        assert not fails

    counts, locks = [], []
    await rig.fill(2, retry_delay="1h")
    await rig.work(handler, as_is=True, timeout=0)
    assert counts == [0, 0]


async def test_acknowledging_one_claim_leaves_the_task_fenced_by_the_other(server):
    async with client_of(server):
        queue = await queue_of("a", "b")
        async with await queue.claim_many(2) as claims:
            await queue.take_back(claims[1].fence)
            assert [claim.value for claim in claims] == [0, 1]
            await claims[0].ack()
            assert await add() is LockLost


async def test_block_writes_although_a_claim_that_was_only_read_is_lost(server):
    async with client_of(server):
        queue = await queue_of("a", "b")
        async with await queue.claim_many(2) as claims:
            await queue.take_back(claims[0].fence)
            assert [claim.value for claim in claims] == [0, 1]
            async with claims[1]:
                assert await add() == 1


async def test_item_without_a_group_ends_the_fence_of_an_item_that_was_left_to_the_time_limit(server):
    async with client_of(server):
        queue, seen = await queue_of("a", None), []
        async for claim in queue.claims(timeout=0):
            if claim.value == 0:
                await let_pass(10)
                continue
            seen += await asyncio.gather(add())
            await claim.ack()
        assert seen == [1]


async def test_next_claim_ends_the_fence_of_a_claim_that_was_lost_during_a_write(server):
    async with client_of(server) as client:
        queue = await queue_of("a", "b")
        lost = await queue.claim()
        lose_session_during_next_write(client)
        assert (lost.value, await add()) == (0, LockLost)
        following = await queue.claim()
        assert (following.value, await add()) == (1, 1)


async def test_refused_acknowledgement_stops_the_jobs_writes_only_on_its_own_cluster(server, tmp_path):
    async def child():
        await let_pass(20)
        return [await add(same), await add(foreign)]

    (tmp_path / "other").mkdir()
    async with (
        serving(tmp_path / "other") as other_server,
        client_of(other_server) as foreign,
        client_of(server) as same,
        client_of(server),
    ):
        claim = await (await queue_of("a")).claim()
        task = asyncio.create_task(child())
        await let_pass(10)
        assert await outcome(claim.ack()) is LockLost
        assert await task == [LockLost, 1]
