"""Job ids in the Python client, and what asking for one does below cluster version 11."""

import asyncio
import contextlib
import pickle

import pytest

import raftcoord
from raftcoord import NotConnected, UnsupportedVersion, aio
from raftcoord.objects.queue import operations as ops
from raftcoord.objects.queue.replica import listing
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.runtime import Runtime
from tests.support.autojump_loop import LoopClock
from tests.support.fake_replica import Peer
from tests.support.machine_harness import by_leader
from tests.support.machine_replica import harness_at, serve
from tests.support.queue_helpers import filled, waiting

FRAGILE = {"deliveries_max": 1, "dead_letter": "dead"}  # any counted failure dead-letters the item
UNTOUCHED = [(number, 0) for number in range(4)]


def needs_upgrade():
    return pytest.raises(UnsupportedVersion, match="raftcoord upgrade")


async def listed(queue, **options):
    return [item async for item in queue.items(**options)]


def new_client(peer):
    return aio.Client(peer.address, set_as_default=False, runtime=Runtime(clock=LoopClock()))


async def test_job_keeps_its_identity_through_retry_snooze_dead_letter_and_requeue(rig, caplog):
    seen = []

    def charge(claim):
        seen.append((claim.id, claim.enqueued_at, claim.key, claim.value))
        if len(seen) == 2:
            return claim.snooze(0)
        if len(seen) < 4:
            raise ConnectionError
        return None

    async def charge_in_task(claim):
        if snoozing := charge(claim):
            await snoozing

    handler = charge if rig.is_blocking else charge_in_task
    await rig.fill(0)
    await rig.jobs.configure(deliveries_max=2, dead_letter="dead", retry_delay=0)
    await rig.jobs.put(100, key="order-7")
    (first,) = await listed(rig.jobs)
    await rig.work(handler, as_is=True, timeout=0)
    (dead,) = await listed(await rig.jobs.dead_letters())
    assert await rig.jobs.requeue_dead_letters() == 1
    await rig.work(handler, as_is=True, timeout=0)
    assert seen == [(first.job_id, first.enqueued_at, "order-7", 100)] * 4
    assert (dead.job_id, dead.enqueued_at, dead.key, dead.value) == seen[0]
    assert first.job_id.isdecimal()
    assert first.enqueued_at.utcoffset().total_seconds() == 0
    failures = [line for line in caplog.messages if line.startswith("job_failed")]
    assert [line.rpartition(" id=")[2] for line in failures] == [first.job_id] * 2


async def test_batch_from_several_queues_has_the_listed_ids_and_keys():
    async with filled(2, value=lambda _: "same") as (_, jobs):
        mails = aio.Queue("mails", client=jobs.client)
        await mails.put("urgent", priority=3, key=7)
        await mails.put("last")
        items = [*await listed(mails), *await listed(jobs)]
        claims = await aio.QueueGroup([jobs, mails], client=jobs.client).claim_many(9)
        assert [(claim.name, claim.key) for claim in claims] == [
            ("mails", 7),
            ("jobs", None),
            ("jobs", None),
            ("mails", None),
        ]
        assert {claim.id: claim.value for claim in claims} == {item.job_id: item.value for item in items}
        assert len({claim.id for claim in claims}) == 4
        assert [one.item.job_id for one in await jobs.claimed()] == [claim.id for claim in claims[1:3]]


@pytest.mark.parametrize("version", [10, 11])
async def test_pickled_item_keeps_its_job_id_and_has_no_new_fields_without_one(version):
    async with filled(1, version) as (_, jobs):
        (item,) = await listed(jobs)
        copy = pickle.loads(data := pickle.dumps(item))  # noqa: S301
        assert (copy.job_id, copy.enqueued_at, copy.value) == (item.job_id, item.enqueued_at, 0)
        assert (b"job_id" in data, item.job_id is not None) == (version == 11, version == 11)


async def test_item_from_before_the_upgrade_gets_an_id_at_its_next_claim_but_no_time():
    async with Peer() as peer:
        harness = serve(peer, harness_at(10))
        async with new_client(peer) as client:
            await aio.Queue("jobs", client=client).put("old")
        harness.apply(by_leader(RaiseVersion(11, "0.18.0")))
        serve(peer, harness)
        async with new_client(peer) as client:
            jobs = aio.Queue("jobs", client=client)
            assert [item.job_id for item in await listed(jobs)] == [None]
            claim = await jobs.claim()
            await claim.nack(0)
            assert [(item.job_id, item.enqueued_at) for item in await listed(jobs)] == [(claim.id, None)]
            assert (claim.value, claim.enqueued_at) == ("old", None)


# Changing a job by its id.


async def test_cancel_and_reschedule_find_a_job_on_any_page(monkeypatch):
    monkeypatch.setattr(listing, "CHECKED_PER_PAGE_MAX", 2)
    async with filled(7) as (_, jobs):
        ids = [item.job_id for item in await listed(jobs)]
        assert await jobs.reschedule("1h", id=ids[5])
        assert [item.job_id for item in await listed(jobs, delayed=True)] == [ids[5]]
        claim = await jobs.claim()
        cancelled = [await jobs.cancel(id=job_id) for job_id in (ids[6], ids[5], ids[5], claim.id)]
        assert cancelled == [True, True, False, False]
        assert [item.job_id for item in await listed(jobs)] == ids[1:5]


async def test_cancel_follows_a_job_that_becomes_due_after_the_search():
    async with filled(1) as (peer, jobs):
        await jobs.put(1, delay=1)
        (item,) = await listed(jobs, delayed=True)
        answers, loop = peer.answers, asyncio.get_running_loop()

        def slow_search(request):
            peer.answers = answers
            loop.call_later(2, peer.send, *answers(request))
            return []

        peer.answers = slow_search
        assert await jobs.cancel(id=item.job_id)
        assert (len(peer.asked(ops.CancelItem)), await waiting(jobs)) == (2, [(0, 0)])


async def test_skip_takes_the_job_id_of_a_groups_blocker():
    async with filled(0) as (_, jobs):
        await jobs.configure(dead_letter="dead")
        await jobs.put_many([1, 2], group="anna")
        claim = await jobs.claim()
        await claim.nack("1h")
        (group,) = await jobs.groups()
        assert group.blocked_by.job_id == claim.id
        assert [await jobs.skip("anna", id=claim.id) for _ in range(2)] == [True, False]
        assert await waiting(jobs) == [(2, 0)]


@pytest.mark.parametrize("text", ["", "-1", "9" * 30, "9" * 5000, "\N{ARABIC-INDIC DIGIT ONE}"])
async def test_malformed_id_is_refused_without_a_request(text):
    async with filled(1) as (peer, jobs):
        count = len(peer.asked())
        for call in jobs.cancel(id=text), jobs.reschedule(1, id=text), jobs.skip("anna", id=text):
            with pytest.raises(ValueError, match="list the items"):
                await call
        assert len(peer.asked()) == count


# One group.


async def test_calls_for_one_group_download_no_other_items(monkeypatch):
    monkeypatch.setattr(listing, "CHECKED_PER_PAGE_MAX", 7)
    async with filled(0) as (peer, jobs):
        await jobs.configure(dead_letter="dead", group_limit=0)
        for number in range(3):
            await jobs.put_many(["other"] * 10, group="bob")
            await jobs.put(number, group="anna")
        answers, responses = peer.answers, []
        peer.answers = lambda request: responses.append(response := answers(request)) or response
        assert [item.value for item in await listed(jobs, group="anna")] == [0, 1, 2]
        assert "other" not in repr(responses)
        for claim in await jobs.claim_many(99):
            await claim.reject()
        responses.clear()
        totals = []
        await jobs.requeue_dead_letters(group="anna", on_progress=lambda *counts: totals.append(counts))
        assert (totals[-1], "other" in repr(responses)) == ((3, 3), False)


# Below cluster version 11.


def read_id(claim):
    return claim.id


def read_key(claim):
    return claim.key


def wrap_error(claim):
    try:
        return claim.id
    except UnsupportedVersion as error:
        raise KeyError from error


def swallow_error(claim):
    with contextlib.suppress(UnsupportedVersion):
        return claim.id


READERS = pytest.mark.parametrize("read", [read_id, read_key, wrap_error, swallow_error])


async def assert_untouched(jobs):
    assert (await waiting(jobs), await (await jobs.dead_letters()).qsize()) == (UNTOUCHED, 0)


@READERS
@pytest.mark.parametrize("concurrency", [1, 3])
async def test_missing_id_stops_work_and_costs_no_delivery(read, concurrency):
    async def handle(claim):
        read(claim)

    async with filled(4, 10, **FRAGILE) as (_, jobs):
        with needs_upgrade():
            await jobs.work(handle, concurrency=concurrency)
        await assert_untouched(jobs)


@pytest.mark.parametrize("end", ["nack", "reject"])
async def test_handler_that_fails_its_own_claim_for_a_missing_id_costs_no_delivery(end):
    async def handle(claim):
        swallow_error(claim)
        await getattr(claim, end)()

    async with filled(4, 10, **FRAGILE) as (_, jobs):
        with needs_upgrade():
            await jobs.work(handle)
        await assert_untouched(jobs)


async def survive_every_error(claims, read):
    async for claim in claims:
        with contextlib.suppress(Exception):
            async with claim:
                read(claim)


@READERS
@pytest.mark.parametrize("options", [{}, {"ack_with_next": True}, {"prefetch": 3}])
async def test_missing_id_ends_a_loop_that_catches_every_error(read, options):
    async with filled(4, 10, **FRAGILE) as (_, jobs):
        with needs_upgrade():
            await survive_every_error(jobs.claims(**options), read)
        await assert_untouched(jobs)


@pytest.mark.parametrize("read", [read_id, swallow_error])
async def test_block_raises_for_a_missing_id_and_costs_no_delivery(read):
    async with filled(4, 10, **FRAGILE) as (_, jobs):
        with needs_upgrade():
            async with jobs.claim() as claim:
                read(claim)
        await assert_untouched(jobs)


async def test_missing_id_fails_no_item_of_a_batch():
    async with filled(4, 10, deliveries_max=4, dead_letter="dead") as (_, jobs):
        with needs_upgrade():
            async with await jobs.claim_many(4) as claims:
                dict(zip([claim.value for claim in claims], map(read_id, claims), strict=True))
        await assert_untouched(jobs)


async def test_closing_client_requeues_a_claim_without_an_id_uncounted():
    async with filled(4, 10, **FRAGILE) as (peer, jobs):
        swallow_error(await jobs.claim())
        await jobs.client.close()
        assert len(peer.asked(ops.Unclaim)) == 1


async def test_other_failures_still_count_below_version_11():
    async def handle(claim):
        raise ValueError(claim.enqueued_at)

    async with filled(4, 10, **FRAGILE) as (_, jobs):
        await jobs.work(handle, timeout=0)
        assert await (await jobs.dead_letters()).qsize() == 4


def survive_blocking_loop(jobs, **options):
    for claim in jobs.claims(**options):
        with contextlib.suppress(Exception), claim:
            read_id(claim)


@pytest.mark.parametrize(
    "consume",
    [
        lambda jobs: jobs.work(read_id),
        lambda jobs: jobs.work(swallow_error, concurrency=3),
        survive_blocking_loop,
        lambda jobs: survive_blocking_loop(jobs, prefetch=3),
    ],
)
def test_missing_id_stops_a_blocking_worker(consume):
    def use(address):
        with raftcoord.Client(address, set_as_default=False) as client:
            jobs = raftcoord.Queue("jobs", client=client, **FRAGILE)
            jobs.put_many(range(4))
            with needs_upgrade():
                consume(jobs)
            return [(item.value, item.deliveries) for item in jobs.items()]

    async def play():
        async with Peer() as peer:
            serve(peer, harness_at(10))
            return await asyncio.to_thread(use, peer.address)

    assert asyncio.run(play()) == UNTOUCHED


async def test_job_id_as_an_argument_needs_version_11():
    async with filled(1, 10) as (_, jobs):
        for call in jobs.cancel(id="7"), jobs.reschedule(1, id="7"), jobs.skip("anna", id="7"):
            with pytest.raises(UnsupportedVersion):
                await call


FIRST_CALLS = [lambda jobs: jobs.claim(1), lambda jobs: jobs.claim_many(2, 1), listed, aio.Queue.claimed]


@pytest.mark.parametrize("call", FIRST_CALLS)
@pytest.mark.parametrize("version", [10, 11])
async def test_only_the_first_call_of_a_client_tries_a_newer_operation(call, version):
    async with filled(4, version) as (peer, _):
        client, count = new_client(peer), len(peer.asked())  # not connected yet
        for _ in range(2):
            await call(aio.Queue("jobs", client=client))
        is_newer = [operation.since == 11 for operation in peer.asked()[count:]]
        assert is_newer == ([True, True] if version == 11 else [True, False, False])
        await client.close()


@pytest.mark.parametrize("call", FIRST_CALLS)
async def test_first_call_without_a_leader_raises_not_connected(call):
    async with Peer(hello=lambda *_: None) as peer:
        client = new_client(peer)
        with pytest.raises(NotConnected):
            await call(aio.Queue("jobs", client=client))
        await client.close()
