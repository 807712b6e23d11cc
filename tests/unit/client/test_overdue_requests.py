"""A wait whose earlier requests have used up its timeout still asks once whether its object is ready."""

import asyncio
import contextlib

import pytest

from raftcoord import CallTimeout, NoAnswer, aio
from raftcoord.client.timeouts import CANCEL_GRACE_S
from raftcoord.objects.queue import operations as queues
from raftcoord.runtime import Runtime
from tests.support.autojump_loop import LoopClock
from tests.support.fake_replica import Peer, lose_session, nothing, ok
from tests.support.machine_replica import harness_at, serve


@contextlib.asynccontextmanager
async def empty_queue():
    async with Peer() as peer:
        serve(peer, harness_at())
        async with aio.Client(peer.address, runtime=Runtime(clock=LoopClock())) as client:
            yield peer, aio.Queue("jobs", client=client)


async def overdue_claim(jobs):
    deadline = jobs._deadline(1)
    deadline.left_s()
    await asyncio.sleep(1.25)
    return await jobs.claim(deadline)


async def test_last_request_does_not_wait():
    async with empty_queue() as (peer, jobs):
        with pytest.raises(CallTimeout) as raised:
            await overdue_claim(jobs)
        assert not isinstance(raised.value, NoAnswer)
        assert [claim.wait for claim in peer.asked(queues.Claim)] == [False]


@pytest.mark.parametrize("is_answered", [False, True])
async def test_last_request_continues_in_the_next_session_until_its_grace_period_ends(is_answered):
    async with empty_queue() as (peer, jobs):
        peer.answers, now = nothing, asyncio.get_running_loop().time
        started_at, call = now(), await peer.begun(overdue_claim(jobs))
        if is_answered:
            peer.answers = lambda request: ok(request, [7, b"\x01", 1, None])
        await lose_session(peer, jobs.client, session=8)
        if is_answered:
            assert (await call).value == 1
        else:
            with pytest.raises(NoAnswer):
                await call
            assert now() - started_at == pytest.approx(1 + CANCEL_GRACE_S, abs=0.05)
        assert [claim.wait for claim in peer.asked(queues.Claim)] == [False, False]


async def test_last_request_is_repeated_without_a_replaced_option():
    async with empty_queue() as (_, jobs):
        await jobs.configure(maxsize=100)
        await jobs.configure(maxsize=200)
        await jobs.put("job")
        assert (await overdue_claim(aio.Queue("jobs", 100))).value == "job"


async def test_last_request_under_a_fenced_semaphore_has_time_to_check_its_lease():
    async with empty_queue() as (peer, jobs):
        await jobs.put("job")
        async with aio.Semaphore(1, "s", fenced=True):
            answers, loop = peer.answers, asyncio.get_running_loop()
            peer.answers = lambda request: (loop.call_later(0.1, peer.send, *answers(request)), [])[1]
            assert (await overdue_claim(jobs)).value == "job"
            peer.answers = answers
