"""`Claim.snooze` and `Claim.reject`, through every kind of worker, and what a refusal leaves behind."""

import asyncio
import contextlib

import pytest

from raftcoord import InconsistentOptions, LockLost, NotHolder, OutcomeUnknown, UnsupportedVersion, aio
from raftcoord.client.fencing import context as fencing
from raftcoord.objects.queue import operations as ops
from tests.support.autojump_loop import let_pass
from tests.support.fenced_writes import client_of
from tests.support.old_cluster import release_at
from tests.support.queue_helpers import delay_responses, filled, hold_back
from tests.support.server_harness import serving_three


async def consume(rig, way, job):
    """Run a job on each ready item. `job` returns the name of a claim's method, and its argument."""

    def blocking(claim):
        method, *arguments = job(claim)
        getattr(claim, method)(*arguments)

    async def awaiting(claim):
        method, *arguments = job(claim)
        await getattr(claim, method)(*arguments)

    def run_blocking():
        with (
            queue.claim_many(9)
            if way == "batch"
            else contextlib.closing(queue.claims(0, **options)) as claims
        ):
            for claim in claims:
                with claim:
                    blocking(claim)

    queue, options = rig.queue(), {"prefetch": 5} if way == "prefetch" else {}
    if way == "group":
        queue = rig.api.QueueGroup(["other", queue], client=queue.client)
    if way in ("work", "threads", "group"):
        handler, slots = blocking if rig.is_blocking else awaiting, 1 if way == "work" else 3
        await rig.work(handler, queue, as_is=True, concurrency=slots, timeout=0)
    elif rig.is_blocking:
        await asyncio.to_thread(run_blocking)
    elif way == "batch":
        async with await queue.claim_many(9) as claims:
            await asyncio.gather(*map(awaiting, claims))
    else:
        async for claim in queue.claims(0, **options):
            async with claim:
                await awaiting(claim)


@pytest.mark.parametrize("way", ["work", "threads", "group", "loop", "prefetch", "batch"])
async def test_snooze_counts_no_delivery_and_reject_dead_letters_at_once(rig, way, caplog):
    outcomes = [("snooze", "1h"), ("reject", KeyError("gone")), ("ack",), ("nack", "1h")]
    await rig.fill(4, deliveries_max=5, dead_letter="dead")
    await consume(rig, way, lambda claim: outcomes[claim.value])
    assert await rig.left() == {0: 0, 3: 1}
    [letter] = [item async for item in (await rig.jobs.dead_letters()).items()]
    assert (letter.value, letter.last_failure.cause) == (1, "rejected")
    assert (str(letter.last_failure), "_failed" in caplog.text) == ("KeyError: 'gone'", False)


@pytest.mark.parametrize("concurrency", [1, 3])
@pytest.mark.parametrize("call", [("snooze", "2h"), ("reject", "gone")])
async def test_refusal_that_a_handler_does_not_catch_fails_its_delivery(rig, concurrency, call):
    async def handler(claim):
        await rig.call(getattr(claim, call[0]), call[1])

    await aio.Queue("jobs", client=rig.jobs.client, retry_delay="1min").put(0, ttl="1h")
    await rig.work(handler, concurrency=concurrency, timeout=0)
    assert await rig.left() == {0: 1}
    [item] = [item async for item in rig.jobs.items()]
    assert item.last_failure.error_type.endswith("InconsistentOptions")


@pytest.mark.parametrize("fallback", ["reject", "return"])
async def test_job_is_still_fenced_after_a_refusal_and_can_end_otherwise(rig, fallback):
    def blocking(claim):
        with pytest.raises(InconsistentOptions, match="ttl"):
            claim.snooze("2h")
        fences.append(len(fencing.current.get().fences))
        if fallback == "reject":
            claim.reject("too late")
            fences.append(len(fencing.current.get().fences))

    async def awaiting(claim):
        with pytest.raises(InconsistentOptions, match="ttl"):
            await claim.snooze("2h")
        fences.append(len(fencing.current.get().fences))
        if fallback == "reject":
            await claim.reject("too late")
            fences.append(len(fencing.current.get().fences))

    fences, before = [], set(fencing.in_force)
    await aio.Queue("jobs", client=rig.jobs.client, dead_letter="dead").put(0, ttl="1h", group="anna")
    await rig.work(blocking if rig.is_blocking else awaiting, as_is=True, timeout=0)
    assert await rig.left() == {}
    assert fallback == "reject" or fencing.in_force <= before  # a rejected job's leftovers stay fenced
    dead = await (await rig.jobs.dead_letters()).qsize()
    assert (fences, dead) == (([1, 0], 1) if fallback == "reject" else ([1], 0))


@pytest.mark.parametrize("method", ["snooze", "reject"])
async def test_older_cluster_names_the_upgrade_and_the_claim_stays_held(tmp_path, method):
    async with serving_three(tmp_path, [release_at(9)] * 3) as servers, client_of(servers[0]):
        jobs = aio.Queue("jobs", deliveries_max=5, dead_letter="dead")
        await jobs.put(0)
        async with jobs.claim() as claim:
            with pytest.raises(UnsupportedVersion, match="raftcoord upgrade"):
                await getattr(claim, method)("1s")
        assert await jobs.unfinished() == 0


@pytest.mark.parametrize("leaving", ["timeout", "cancellation", "block", "batch", "job"])
async def test_refusal_that_nothing_waits_for_nacks_the_item(leaving):
    async def start(claim):
        calls.append(asyncio.ensure_future(claim.reject("gone", timeout=1 if leaving == "timeout" else "1h")))
        await asyncio.sleep(0.1)
        jobs.stop_claims()

    async with filled(1, retry_delay="1h") as (peer, jobs):
        calls, recover = [], hold_back(peer, ops.Reject)
        if leaving == "job":
            await jobs.work(start)
        elif leaving == "batch":
            async with await jobs.claim_many(1) as (claim,):
                await start(claim)
        else:
            async with (
                jobs.claim() if leaving == "block" else contextlib.nullcontext(await jobs.claim()) as claim
            ):
                await start(claim)
        if leaving == "cancellation":
            calls[0].cancel()
        await asyncio.sleep(2)
        recover()
        await asyncio.sleep(1)
        [error] = await asyncio.gather(*calls, return_exceptions=True)
        errors = {"timeout": OutcomeUnknown, "cancellation": asyncio.CancelledError}
        assert type(error) is errors.get(leaving, InconsistentOptions)
        [item] = [item async for item in jobs.items()]
        assert (item.deliveries, "no dead-letter queue" in item.last_failure.message) == (1, True)


async def test_loss_is_still_reported_after_a_slow_refusal():
    async with filled(1) as (peer, jobs):
        lost = []
        claim = await jobs.claim(on_lost=lambda: lost.append(True))
        asyncio.get_running_loop().call_later(3, hold_back(peer, ops.Reject))
        with pytest.raises(InconsistentOptions):
            await claim.reject()
        await jobs.take_back(claim.fence)
        await let_pass(1.1)
        assert lost == [True]


@pytest.mark.parametrize("method", ["snooze", "reject"])
async def test_ended_claim_cannot_be_snoozed_or_rejected(method):
    async with filled(2, dead_letter="dead") as (_, jobs):
        done, taken = await jobs.claim(), await jobs.claim()
        await getattr(done, method)("1h")
        with pytest.raises(NotHolder):
            await getattr(done, method)("1h")
        await jobs.take_back(taken.fence)
        with pytest.raises(LockLost, match="taken back"):
            await getattr(taken, method)("1h")


@pytest.mark.parametrize(("delay", "error"), [(None, ValueError), (-1, ValueError), ("soon", ValueError)])
async def test_invalid_delay_leaves_the_claim_held(delay, error):
    async with filled(1) as (_, jobs):
        async with jobs.claim() as claim:
            with pytest.raises(error, match="delay"):
                await claim.snooze(delay)
        assert await jobs.unfinished() == 0


async def test_client_that_records_no_failures_stores_no_reason(rig, monkeypatch):
    monkeypatch.setenv("RAFTCOORD_RECORD_FAILURES", "0")
    await rig.fill(1, dead_letter="dead")
    await consume(rig, "work", lambda claim: ("reject", "a secret"))
    [letter] = [item async for item in (await rig.jobs.dead_letters()).items()]
    assert str(letter.last_failure) == "rejected without a reason"


async def end_prefetched(jobs, end):
    """End each job of a prefetching loop. Return for how many jobs that took time."""
    now, waits = asyncio.get_running_loop().time, 0
    async for claim in jobs.claims(0, prefetch=10):
        async with claim:
            started_at = now()
            await end(claim)
            waits += now() > started_at
    return waits


@pytest.mark.parametrize(
    ("end", "version", "put", "waits"),
    [
        (lambda claim: claim.snooze("1h"), 11, {}, 0),
        (lambda claim: claim.reject(), 11, {}, 0),
        (lambda claim: claim.reject(), 10, {}, 0),
        (lambda claim: claim.reject(), 11, {"ttl": "2h"}, 0),
        (lambda claim: claim.snooze("1h"), 10, {}, 4),
        (lambda claim: claim.snooze("1h"), 11, {"ttl": "2h"}, 4),
        (lambda claim: claim.snooze("1h"), 11, {"group": "a"}, 4),
        (lambda claim: claim.snooze("1h", timeout=5), 11, {}, 4),
        (lambda claim: claim.reject(timeout=5), 11, {}, 4),
    ],
)
async def test_prefetched_job_waits_only_if_its_end_may_be_refused(end, version, put, waits):
    async with filled(0, version) as (peer, jobs):
        await jobs.configure(dead_letter="dead", **({"group_limit": 4} if "group" in put else {}))
        await jobs.put_many(range(4), **put)
        delay_responses(peer, 0.001)
        assert await end_prefetched(jobs, end) == waits
        letters = await aio.Queue("dead", client=jobs.client).qsize()
        assert ([item.deliveries async for item in jobs.items()], letters) in (([0] * 4, 0), ([], 4))


@pytest.mark.parametrize("end", [lambda claim: claim.snooze("2h"), lambda claim: claim.reject()])
async def test_prefetching_loop_still_raises_a_refusal(end):
    async with filled(0) as (_, jobs):
        await jobs.put_many(range(3), ttl="1h")
        with pytest.raises(InconsistentOptions):
            await end_prefetched(jobs, end)
        assert await jobs.unfinished() == 3


async def test_batched_reject_that_is_refused_after_all_nacks_its_item(caplog):
    async def reject(claim):
        if claim.value == "new":
            await claim.reject()
            return
        await claim.ack()
        if claim.value == 1:  # the loop still believes that the queue has a dead-letter queue
            await jobs.delete()
            await aio.Queue("jobs", client=jobs.client, retry_delay="1h").put_many(["new", "new"])

    async with filled(2, dead_letter="dead") as (_, jobs):
        await end_prefetched(jobs, reject)
        await let_pass(1)
        assert [(item.deliveries, item.last_failure.cause) async for item in jobs.items()] == [
            (1, "nack")
        ] * 2
        assert (caplog.text.count("release_failed"), jobs.client.core.grants()) == (2, [])


async def _in_block(jobs, handler):
    async with jobs.claim() as claim:
        await handler(claim)


async def _in_guard(jobs, handler):
    async with jobs.claim().guard() as claim:
        await handler(claim)


async def _in_prefetching_loop(jobs, handler):
    await end_prefetched(jobs, handler)


async def _then_ack(jobs, handler):
    async with jobs.claim() as claim:
        await handler(claim)
        await claim.ack()


async def _then_transaction(jobs, handler):
    async def ack(transaction):
        transaction.ack(claim)

    async with jobs.claim() as claim:
        await handler(claim)
        await jobs.client.transact(ack)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("method", ["nack", "snooze", "reject"])
@pytest.mark.parametrize(
    "way", [_in_block, _in_guard, _in_prefetching_loop, _then_ack, _then_transaction, 1, 5]
)
async def test_forgotten_await_fails_the_delivery(way, method, caplog):
    async def handler(claim):
        getattr(claim, method)("1h")
        return True

    async with filled(1, retry_delay="1h") as (_, jobs):
        if isinstance(way, int):
            await jobs.work(handler, concurrency=way, timeout=0)
            assert "job_failed" in caplog.text
        else:
            with pytest.raises(TypeError, match=rf"write `await claim\.{method}"):
                await way(jobs, handler)
        [item] = [item async for item in jobs.items()]
        assert (item.deliveries, item.last_failure.error_type) == (1, "TypeError")


@pytest.mark.parametrize("arguments", [("soon",), ()])
async def test_call_that_has_raised_does_not_count_as_forgotten(arguments):
    async with filled(1) as (_, jobs):
        async with jobs.claim() as claim:
            with pytest.raises((ValueError, TypeError)):
                await claim.snooze(*arguments)
        assert await jobs.unfinished() == 0


@pytest.mark.parametrize("form", ["blocking"])
@pytest.mark.parametrize("method", ["nack", "snooze", "reject"])
async def test_blocking_call_that_loses_a_race_with_ack_does_not_count_as_forgotten(rig, method, monkeypatch):
    def race():
        def ack_first(coroutine):
            monkeypatch.undo()
            with contextlib.closing(coroutine):
                claim.ack()  # as by another thread, before the event loop starts the other call
                return queue.client.run(coroutine)

        claim = queue.claim()
        monkeypatch.setattr(type(queue.client), "run", staticmethod(ack_first))
        with pytest.raises(NotHolder):
            getattr(claim, method)("1h")

    await rig.fill(1)
    queue = rig.queue()
    await asyncio.to_thread(race)
    assert await rig.left() == {}
