"""A queue on a state machine in virtual time, its workers, and slow or silent replicas."""

import asyncio
import contextlib

import pytest

from raftcoord import NoAnswer, aio
from raftcoord.client.timeouts import CANCEL_GRACE_S
from raftcoord.objects.queue.handles.batch import REQUEUED
from raftcoord.protocol.versions import THIS_RELEASE
from raftcoord.runtime import Runtime
from tests.support.autojump_loop import LoopClock
from tests.support.fake_replica import Peer
from tests.support.machine_replica import harness_at, serve


@contextlib.asynccontextmanager
async def filled(count, version=THIS_RELEASE.max_version, value=lambda number: number, **options):
    """Yield the replica, and a queue with `count` items. Cluster time follows the event loop's."""
    async with Peer() as peer:
        harness, now = serve(peer, harness_at(version)), asyncio.get_running_loop().time
        answers, started_at = peer.answers, now()

        def timed(request):
            harness.let_pass(round((now() - started_at) * 1000) - harness.now_ms)
            return answers(request)

        peer.answers = timed
        async with aio.Client(
            peer.address, set_as_default=False, runtime=Runtime(clock=LoopClock())
        ) as client:
            options = {"dead_letter": False, **options}
            await aio.Queue("jobs", client=client, **options).put_many(map(value, range(count)))
            yield peer, aio.Queue("jobs", client=client)


async def waiting(jobs):
    return [(item.value, item.deliveries) async for item in jobs.items()]


async def work(claims, seconds=0):
    runs = []
    async for claim in claims:
        async with claim:
            runs.append(claim.value)
            if seconds:
                await asyncio.sleep(seconds)
    return runs


def delay_responses(peer, seconds):
    answers, loop = peer.answers, asyncio.get_running_loop()

    def late(request):
        loop.call_later(seconds, peer.send, *answers(request))
        return []

    peer.answers = late


async def fail_once(jobs, numbers):
    """Fail these items as a crash would. The other items stay fresh, and all keep their places."""
    async with await jobs.claim_many(1000) as claims:
        for number in numbers:
            await claims[number].nack(0, reason=REQUEUED)


def hold_back(peer, *kinds):
    """Stop answering at the first request of these kinds. Return a function that ends the outage."""
    answers, unanswered = peer.answers, []

    def until_outage(request):
        if unanswered or isinstance(request.operation, kinds):
            unanswered.append(request)
            return []
        return answers(request)

    def recover():
        peer.answers = answers
        for request in {request.sequence: request for request in unanswered}.values():  # without retries
            peer.send(*answers(request))

    peer.answers = until_outage
    return recover


async def assert_times_out(call, timeout_s):
    now = asyncio.get_running_loop().time
    started_at = now()
    with pytest.raises(NoAnswer):
        await asyncio.wait_for(call, 300)
    assert now() - started_at == pytest.approx(timeout_s + CANCEL_GRACE_S, abs=0.05)
