"""Which redelivered items run alone, and what that costs, against a state machine in virtual time."""

import asyncio
import contextlib

import pytest

from raftcoord import CallTimeout, aio
from raftcoord.objects.queue import operations as queues
from raftcoord.objects.queue.handles.batch import REQUEUED
from raftcoord.objects.queue.handles.last_failure import Described
from tests.support.queue_helpers import (
    assert_times_out,
    fail_once,
    filled,
    hold_back,
    waiting,
    work,
)


async def by_loop(jobs):
    async for claim in jobs.claims(0, prefetch=100):
        yield claim


async def by_batches(jobs):
    with contextlib.suppress(CallTimeout):
        while True:
            for claim in await jobs.claim_many(100, 0):
                yield claim


@pytest.mark.parametrize("consume", [by_loop, by_batches])
@pytest.mark.parametrize("failed", [[0], [3, 4, 9], range(10)])
async def test_redelivered_item_runs_alone_on_a_queue_with_a_delivery_limit(consume, failed):
    async with filled(10, deliveries_max=3) as (_, jobs):
        await fail_once(jobs, failed)
        runs = []
        async for claim in consume(jobs):
            async with claim:
                runs.append((claim.value, claim.deliveries))
                held = [(one.item.value, one.item.deliveries) for one in await jobs.claimed()]
                assert held == runs[-1:] or all(deliveries == 1 for _, deliveries in held)
        assert runs == [(number, 1 + (number in failed)) for number in range(10)]


@pytest.mark.parametrize("consume", [by_loop, by_batches])
@pytest.mark.parametrize(("every", "requeued_max"), [(1, 99), (2, 99 + 100), (300, 99)])
async def test_isolation_requeues_few_items(consume, every, requeued_max):
    async with filled(300, deliveries_max=3) as (peer, jobs):
        await fail_once(jobs, range(0, 200, every))
        peer.requests.clear()
        assert await work(consume(jobs)) == list(range(300))
        assert len(peer.asked(queues.Unclaim)) <= requeued_max
        assert peer.asked(queues.ClaimMany)[-1].count == 100


@pytest.mark.parametrize("consume", [by_loop, by_batches])
async def test_delivery_limit_is_read_once_for_each_run_of_suspects(consume):
    async with filled(21, deliveries_max=3) as (peer, jobs):
        await fail_once(jobs, range(20))
        assert await work(consume(jobs)) == list(range(21))
        assert len(peer.asked(queues.Summarize)) == 1
        await jobs.configure(deliveries_max=0)
        await jobs.put_many(range(2))
        await fail_once(jobs, [0, 1])
        assert len(await jobs.claim_many(2)) == 2


@pytest.mark.parametrize(("deliveries_max", "count"), [(0, 3), (3, 1)])
async def test_isolation_needs_a_delivery_limit(deliveries_max, count):
    async with filled(3) as (_, jobs):
        jobs = aio.Queue("jobs", client=jobs.client, deliveries_max=deliveries_max, dead_letter=False)
        await fail_once(jobs, [0, 1, 2])
        async with await aio.QueueGroup(["other", jobs], jobs.client).claim_many(3) as claims:
            assert len(claims) == count


@pytest.mark.parametrize(("deliveries_max", "batched_max"), [(2, 1), (3, 1), (4, 2), (5, 2), (6, 3), (11, 5)])
async def test_item_runs_alone_once_it_has_used_half_of_its_deliveries(deliveries_max, batched_max):
    async with filled(3, deliveries_max=deliveries_max) as (_, jobs):
        while len(claims := await jobs.claim_many(3)) == 3:
            for claim in claims:
                await claim.nack(0, reason=REQUEUED)
        assert (len(claims), claims[0].deliveries) == (1, batched_max + 1)


@pytest.mark.parametrize("deliveries_max", range(2, 8))
async def test_item_that_fails_every_batch_is_the_only_dead_letter(deliveries_max):
    async with filled(20, deliveries_max=deliveries_max, dead_letter="dead", retry_delay=0) as (_, jobs):
        deliveries = {}
        while await jobs.unfinished():
            with contextlib.suppress(KeyError):
                async with await jobs.claim_many(20) as claims:
                    deliveries.update({claim.value: claim.deliveries for claim in claims})
                    if 7 in [claim.value for claim in claims]:
                        raise KeyError
                    await work_off(claims)
        assert await (await jobs.dead_letters()).get(batch=True) == [7]
        assert deliveries == dict.fromkeys(range(20), deliveries_max // 2 + 1) | {7: deliveries_max}


async def fail_all(jobs, history):
    """End a delivery of every item for each letter: a crash, a nack for its own fault, or a snooze."""
    for letter in history:
        for claim in [await jobs.claim() for _ in range(await jobs.qsize())]:
            if letter == "s":
                await claim.snooze(0)
            else:
                await claim.nack(0, reason=REQUEUED if letter == "c" else "429")


@pytest.mark.parametrize(
    ("version", "history", "runs_alone"),
    [
        (10, "nnc", False),
        (9, "nnc", True),
        (10, "nncc", False),
        (10, "nccc", True),
        (10, "cncc", True),
        (10, "nnnnc", True),  # it has one delivery left
        (10, "nnnnn", False),
        (10, "cccn", False),
        (10, "cccs", False),
        (10, "cccccs", False),
        (10, "cccsc", True),
    ],
)
async def test_only_crashes_make_an_item_run_alone(version, history, runs_alone):
    async with filled(3, version, deliveries_max=6, dead_letter="dead") as (_, jobs):
        await fail_all(jobs, history)
        async with await jobs.claim_many(3) as claims:
            assert claims[0]._holdings.runs_alone == runs_alone
            assert len(claims) == (1 if runs_alone or claims[0].deliveries == 6 else 3)


async def test_every_failure_counts_if_the_crashes_cannot_be_read():
    async with filled(3, deliveries_max=6, dead_letter="dead") as (peer, jobs):
        await fail_all(jobs, "nnc")
        asyncio.get_running_loop().call_later(2, hold_back(peer, queues.HeldClaims))
        assert len(await jobs.claim_many(3)) == 1


async def test_item_that_was_taken_back_shares_no_batch_but_needs_no_worker_to_itself():
    async with filled(3, deliveries_max=3, dead_letter="dead", retry_delay=0) as (_, jobs):
        await hangs(await jobs.claim_many(3))
        async with await jobs.claim_many(3) as (claim,):
            assert not claim._holdings.runs_alone


async def work_off(claims):
    for claim in claims:
        await claim.ack()


@pytest.mark.parametrize(("failures", "batches"), [(1, 1), (2, 100)])
@pytest.mark.parametrize("is_group", [False, True])
async def test_retrying_through_new_handles_takes_few_requests(failures, batches, is_group):
    async def claim_all():
        handle = aio.QueueGroup(["other", "jobs"], client) if is_group else aio.Queue("jobs", client=client)
        return await handle.claim_many(100)

    async with filled(100, deliveries_max=5, retry_delay=0) as (peer, jobs):
        client = jobs.client
        for _ in range(failures):
            with contextlib.suppress(KeyError):
                async with await claim_all() as claims:
                    raise KeyError([claim.value for claim in claims])
        peer.requests.clear()
        while await jobs.unfinished():
            await work_off(await claim_all())
        assert (len(peer.asked(queues.ClaimMany)), len(peer.asked(queues.Unclaim))) == (batches, batches - 1)


async def test_suspects_shrink_only_the_batches_of_the_latest_queues_that_had_them(monkeypatch):
    monkeypatch.setattr("raftcoord.objects.queue.handles.batch.ISOLATING_QUEUES_MAX", 2)
    async with filled(0) as (_, jobs):
        handles = [
            aio.Queue(name, client=jobs.client, deliveries_max=3, dead_letter=False) for name in "abcd"
        ]
        for queue in handles:
            await queue.put_many(range(4))
        for queue in handles[:3]:
            await fail_once(queue, [0])
            await work_off(await queue.claim_many(4))
        assert [len(await queue.claim_many(4)) for queue in handles] == [3, 1, 1, 4]


async def test_each_queue_of_a_group_has_its_own_delivery_limit():
    async with filled(2, deliveries_max=5) as (peer, jobs):
        await (strict := aio.Queue("strict", client=jobs.client, deliveries_max=3, dead_letter=False)).put(
            "suspect"
        )
        await fail_once(jobs, [0, 1])
        await fail_once(strict, [0])
        async with await aio.QueueGroup(["jobs", "strict"], jobs.client).claim_many(3) as claims:
            assert ([claim.value for claim in claims], len(peer.asked(queues.Summarize))) == ([0, 1], 2)


async def test_slow_read_of_the_options_isolates_one_item_of_a_queue_without_a_limit():
    async def claim_and_finish():
        await work_off(claims := await jobs.claim_many(8))
        return claims

    async with filled(8) as (peer, jobs):
        await fail_once(jobs, range(8))
        asyncio.get_running_loop().call_later(2, hold_back(peer, queues.Summarize))
        assert [len(await claim_and_finish()) for _ in range(4)] == [1, 1, 2, 4]


async def nacks_each(claims):
    for claim in claims:
        await claim.nack()


async def raises_in_each(claims):
    for claim in claims:
        with contextlib.suppress(KeyError):
            async with claim:
                raise KeyError


async def raises_after_reading_one(claims):
    async with claims:
        raise KeyError(claims[0].value)


async def raises_after_reading_all(claims):
    async with claims:
        raise KeyError(claims[0].value, "x" * 10_000, claims[1].value, claims[2].value)


async def raises_in_a_task_group(claims):
    async def process(claim):
        async with claim:
            await asyncio.sleep(1 if claim is claims[-1] else 60)
            raise KeyError

    async with asyncio.TaskGroup() as group:
        for claim in claims:
            group.create_task(process(claim))


async def hangs(claims):
    for claim in claims:
        await aio.Queue("jobs", client=claim.client).take_back(claim.fence)


@pytest.mark.parametrize(
    ("fail", "count"),
    [
        (nacks_each, 3),
        (raises_in_each, 3),
        (raises_after_reading_one, 3),
        (raises_after_reading_all, 1),
        (raises_in_a_task_group, 1),
        (hangs, 1),
    ],
)
async def test_item_that_failed_on_its_own_is_batched_again(fail, count):
    async with filled(3) as (_, jobs):
        jobs = aio.Queue("jobs", client=jobs.client, deliveries_max=3, dead_letter=False, retry_delay=0)
        with contextlib.suppress(KeyError, ExceptionGroup):
            await fail(await jobs.claim_many(3))
        async with await jobs.claim_many(3) as claims:
            assert (claims[0].deliveries, len(claims)) == (2, count)


@pytest.mark.parametrize(
    ("error_type", "message", "details"),
    [
        (b"", b"requeued by the worker", b""),
        (b"KeyError", b"", b"File ...\nThe exception failed several items of a batch."),
        (b"asyncio.exceptions.CancelledError", b"", b""),
    ],
)
async def test_texts_that_other_releases_store_still_mark_a_suspect(error_type, message, details):
    async with filled(2, deliveries_max=3) as (_, jobs):
        await (await jobs.claim()).nack(0, reason=Described(queues.Reason(error_type, message, details)))
        assert len(await jobs.claim_many(2)) == 1


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_redelivered_item_waits_until_the_rest_of_its_batch_is_requeued(is_cancelled):
    async with filled(3, deliveries_max=3) as (peer, jobs):
        await fail_once(jobs, [0])
        answers, unanswered = peer.answers, []
        peer.answers = lambda request: (
            (unanswered.append(request) or [])
            if type(request.operation) is queues.Unclaim
            else answers(request)
        )
        call = asyncio.ensure_future(jobs.claim_many(3))
        await asyncio.sleep(120)
        assert not call.done()
        peer.answers = answers
        for request in unanswered:
            peer.send(*answers(request))
        if is_cancelled:
            call.cancel()
        await asyncio.sleep(0.1)
        assert await waiting(jobs) == [(0, 1)] * is_cancelled + [(1, 0), (2, 0)]


@pytest.mark.parametrize(
    "claim", [lambda jobs: anext(jobs.claims(0.3, prefetch=3)), lambda jobs: jobs.claim_many(3, 0.3)]
)
@pytest.mark.parametrize("kind", [queues.Summarize, queues.Unclaim])
@pytest.mark.parametrize("suspect", [0, 1])
async def test_batch_that_cannot_be_split_in_time_is_requeued_uncounted(claim, kind, suspect):
    async with filled(3, deliveries_max=3) as (peer, jobs):
        await fail_once(jobs, [suspect])
        recover = hold_back(peer, kind)
        await assert_times_out(claim(jobs), 0.3)
        recover()
        await asyncio.sleep(0.1)
        assert await waiting(jobs) == [(number, int(number == suspect)) for number in range(3)]


@pytest.mark.parametrize("has_suspect", [False, True])
async def test_batch_that_arrives_late_leaves_less_time_to_read_the_options(has_suspect):
    async with filled(3, deliveries_max=3) as (peer, jobs):
        await fail_once(jobs, [0] * has_suspect)
        grant = hold_back(peer, queues.ClaimMany)
        call = asyncio.ensure_future(assert_times_out(anext(jobs.claims(0.3, prefetch=3)), 0.3))
        await asyncio.sleep(1)
        grant()
        recover = hold_back(peer, queues.Summarize)
        await call
        recover()
        await asyncio.sleep(0.1)
        assert await waiting(jobs) == [(0, int(has_suspect)), (1, 0), (2, 0)]


async def test_suspect_runs_alone_if_the_delivery_limit_cannot_be_read():
    async with filled(3, deliveries_max=3) as (peer, jobs):
        await fail_once(jobs, [0])
        asyncio.get_running_loop().call_later(2, hold_back(peer, queues.Summarize))
        assert len(await aio.Queue("jobs", client=jobs.client).claim_many(3)) == 1
