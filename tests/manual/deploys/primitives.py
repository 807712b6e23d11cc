"""Each function deploys one change and rolls it back. With `is_safe=False`, it takes an unsafe order."""

import asyncio
import enum
import itertools
from dataclasses import make_dataclass, replace
from datetime import datetime
from typing import NamedTuple

from raftcoord import aio
from tests.manual.deploys.application import STEP_S, in_virtual_time, now, producer, repeating, worker


@in_virtual_time
async def semaphore_limit(app, is_safe=True):
    held, peaks = set(), []

    def release(limit):
        async def download(client):
            async with aio.Semaphore(limit, "downloads", client):
                held.add(asyncio.current_task())
                peaks.append(len(held))
                await asyncio.sleep(STEP_S / 2)
                held.remove(asyncio.current_task())

        async def work(process, claim):
            await asyncio.gather(*(download(process.client) for _ in range(4)))

        return worker(work)

    await app.deploy(worker=release(2), producer=producer())
    assert max(peaks) == 2
    for limit in (3, 2):
        if is_safe:
            await aio.Semaphore(name="downloads", client=app.client).configure(max_leases=limit)
        await asyncio.sleep(0.01)  # earlier grants reach their clients
        peaks.clear()
        await app.deploy(worker=release(limit))
        assert max(peaks) == limit


@in_virtual_time
async def queue_options(app, is_safe=True):
    old = {"maxsize": 50, "retry_delay": 1, "deliveries_max": 2, "unused_ttl": 100, "time_limit": 10}
    new = {name: 2 * value for name, value in old.items()}
    old["dead_letter"] = new["dead_letter"] = "failed"

    async def fail_once(process, claim):
        return claim.deliveries > 1

    await app.deploy(worker=worker(fail_once, **old), producer=producer(**old))
    for options in (new, old):
        if is_safe:
            await app.queue().configure(**options)
        await app.deploy(worker=worker(fail_once, **options), producer=producer(**options))
        assert (await app.queue().status()).time_limit_s == options["time_limit"]


@in_virtual_time
async def dead_letter_queue(app, is_safe=True):
    failures = []

    async def work(process, claim):
        return failures.pop() if failures else True

    for name in ("dead", "failed", "dead"):
        await app.queue().configure(deliveries_max=1, dead_letter=name)
        failures.append(False)
        await app.deploy(worker=worker(work, dead_letter=name), producer=producer(dead_letter=name))
        assert await app.queue(name).qsize()
        if is_safe:
            await app.queue().requeue_dead_letters()
    await app.queue().requeue_dead_letters()


@in_virtual_time
async def topic_retention(app, option, is_safe=True):
    old, new = {option: 10}, {option: 1000}
    sub = await aio.Sub("news", client=app.client)

    def publisher(**retention):
        async def release(process):
            pub = aio.Pub("news", process.client, **retention)
            while await process.pause():
                await pub.put(process.app.new_job())

        return release

    async def subscriber(process):
        while await process.pause():
            while sub.offset < (await aio.Pub("news", process.client).status()).next_offset:
                app.done.append(await sub.get())

    await app.deploy(subscriber=subscriber, producer=publisher(**old))
    if is_safe:
        await app.deploy(producer=publisher())
    await aio.Pub("news", app.client, **new).put(app.new_job())
    await app.stop("subscriber")
    await asyncio.sleep(15 * STEP_S)  # beyond the old retention
    await app.deploy(subscriber=subscriber)
    await app.drain()
    await app.deploy(producer=publisher(**old))
    first, end, _ = await aio.Pub("news", app.client).status()
    assert end - first <= 20 < end


@in_virtual_time
async def idle_expiry(app):
    def release(ttl):
        async def step(client):
            await aio.Event("idle", client, unused_ttl=ttl).set()
            await aio.Latch(1000, "idle", client, unused_ttl=ttl).count_down()
            await aio.Pub("idle", client, unused_ttl=ttl).put(0)
            async with aio.Semaphore(2, "idle", client, unused_ttl=ttl):
                pass

        return repeating(step)

    for old, new, survivors in [(5, 100, 4), (100, 5, 0), (5, 0, 4), (5, None, 0)]:
        await app.deploy(worker=release(old))
        await app.deploy(worker=release(new))
        await asyncio.sleep(2 * STEP_S)
        await app.stop("worker")
        await asyncio.sleep(15)
        assert len([info async for info in app.client.names() if info.name == "idle"]) == survivors, (
            old,
            new,
        )


def _caller(times, *arguments, **options):
    async def step(client):
        assert await aio.RateLimit(*arguments, client, **options).acquire(5, timeout=30), (
            "callers are blocked"
        )
        times.extend([now()] * 5)

    return repeating(step)


def _assert_within_rate(times, burst, per_s):
    for (first, start), (last, end) in itertools.combinations(enumerate(times), 2):
        assert last - first < burst + per_s * (end - start + 0.1)


@in_virtual_time
async def rate(app):
    times = []
    old, new = _caller(times, "api", 60, "1m"), _caller(times, "api", 120, "1m", burst=60)
    await aio.RateLimit("api", 60, "1m", app.client).acquire(60)
    for release in (old, new, old):
        await app.deploy(worker=release)
    _assert_within_rate(times, burst=5, per_s=2)


@in_virtual_time
async def bucket_size(app, is_safe=True):
    times = []
    old, name = _caller([], "api", 1000, "1h"), "api-2" if is_safe else "api"
    smaller, larger = (_caller(times, name, 7200, "1h", burst=burst) for burst in (5, 10))
    await aio.RateLimit("api", 1000, "1h", app.client).acquire(900)
    for release in (old, smaller, larger, smaller, old):
        await app.deploy(worker=release)
    _assert_within_rate(times, burst=10, per_s=2)


@in_virtual_time
async def latch_count(app, is_safe=True):
    runs = itertools.count()

    def release(count):
        async def step(client):
            latch = aio.Latch(count, ("shards", next(runs) if is_safe else 0), client)
            for left in reversed(range(count)):
                assert await latch.count_down() == left
                await asyncio.sleep(STEP_S)
            assert await latch.wait(0)
            await latch.delete()

        return repeating(step)

    for count in (3, 5, 3):
        await app.deploy(worker=release(count))


@in_virtual_time
async def barrier_size(app, is_safe=True):
    def group(parties):
        async def arrive(client, party):
            await asyncio.sleep(party * STEP_S)
            return await aio.Barrier(parties, ("phase", parties if is_safe else 0), client).wait(30)

        async def step(client):
            places = await asyncio.gather(*(arrive(client, party) for party in range(parties)))
            assert sorted(places) == list(range(parties))

        return repeating(step)

    for parties in (4, 5, 4):
        await app.deploy(worker=group(parties))


class _Runs:
    """The scheduled runs that workers have processed."""

    def __init__(self):
        self.times, self.items = [], []

    def worker(self, kind=None, **options):
        async def work(process, claim):
            self.items.append(claim.value)
            self.times.append(datetime.fromisoformat(claim.headers["due"]).timestamp())
            process.app.sent.append(claim.value)

        return worker(work, type=kind, **options)

    @property
    def gaps(self):
        return {later - earlier for earlier, later in itertools.pairwise(sorted(self.times))}

    @property
    def changes(self):
        return [item for item, _ in itertools.groupby(self.items)]


@in_virtual_time
async def schedule_item(app, is_safe=True):
    runs = _Runs()
    old = aio.Schedule("report", "jobs", every=2, item=1, client=app.client)
    new = aio.Schedule("report", "reports", every=2, item="new", priority=5, client=app.client)
    await old.start()
    await app.deploy(worker=runs.worker(int), reports=runs.worker(int, name="reports"))
    if is_safe:
        await app.deploy(reports=runs.worker(int | str, name="reports"))
    await new.start()
    await asyncio.sleep(5)
    await old.start()
    await app.queue("reports").join()
    await app.deploy(reports=runs.worker(int, name="reports"))
    assert (runs.changes, runs.gaps) == ([1, "new", 1], {2})


@in_virtual_time
async def schedule_timing(app, is_safe=True):
    runs, common = _Runs(), {"name": "report", "into": "jobs", "item": 1, "client": app.client}
    old = aio.Schedule(every=20, missed="all", **common)
    new = aio.Schedule(cron="* * * * *", tz="Asia/Tokyo", missed="last", **common)
    await app.queue().configure(maxsize=1)
    await old.start()
    await asyncio.sleep(110)
    assert (await old.status()).obstacle
    if not is_safe:
        await new.start()
    await app.queue().configure(maxsize=0)
    await app.deploy(worker=runs.worker())
    await asyncio.sleep(15)
    assert len(runs.times) >= 5, "missed runs were discarded"
    for schedule, gap_s in ((new, 60), (old, 20)):
        await schedule.start()
        await asyncio.sleep(2 * gap_s + 1)
        assert runs.times[-1] - runs.times[-2] == gap_s
    assert runs.gaps <= {20, 40, 60}


@in_virtual_time
async def schedule_under_run(app):
    runs = _Runs()

    def runner(item):
        async def release(process):  # `run` returns when the client closes
            schedule = aio.Schedule("report", "jobs", every=1, item=item, client=process.client)
            app.tasks.create_task(schedule.run())
            await process.stopping.wait()

        return release

    await app.deploy(worker=runs.worker(int), old=runner(1))
    await app.deploy(worker=runs.worker(int | str), new=runner("new"))
    await app.stop("new")
    await app.queue().join()
    await app.deploy(worker=runs.worker(int))
    assert (runs.changes, runs.gaps) == ([1, "new", 1], {1})


Job = make_dataclass("Job", [("number", int)])
OptionalJob = make_dataclass("Job", [("number", int), ("urgent", bool, False)])
RequiredJob = make_dataclass("Job", [("number", int), ("urgent", bool)])


@in_virtual_time
async def field_with_default(app, is_safe=True):
    def increment(count):
        return replace(count, number=count.number + 1)

    def release(kind):
        async def work(process, claim):
            counter = aio.Variable("counter", process.client, type=kind)
            while not await counter.compare_and_set(seen := await counter.get(), increment(seen)):
                assert await counter.get() != seen
            await counter.update(increment)
            if not is_safe:
                await counter.set(await counter.get())

        return {"producer": producer(kind, type=kind), "worker": worker(work, type=kind)}

    await aio.Variable("counter", app.client, type=Job).set(Job(0))
    counter = aio.Variable("counter", app.client, type=OptionalJob)
    await app.deploy(**release(Job))
    await counter.update(lambda count: replace(count, urgent=True))
    await asyncio.sleep(3 * STEP_S)
    assert (await counter.get()).urgent, "the field was erased"
    await app.deploy(**release(OptionalJob))
    await app.deploy(**release(Job))
    await app.finish()
    assert await counter.get() == OptionalJob(2 * len(app.sent), urgent=True)


@in_virtual_time
async def required_field(app, is_safe=True):
    for kind in (Job, OptionalJob, RequiredJob, OptionalJob, Job) if is_safe else (Job, RequiredJob):
        if kind is RequiredJob:
            await app.drain()
        make = Job if kind is Job else lambda number, kind=kind: kind(number, True)
        await app.deploy(worker=worker(type=kind), producer=producer(make, type=kind))


@in_virtual_time
async def renamed_field(app, is_safe=True):
    def release(read, *written):
        kind = make_dataclass("Job", [("number", int), *((name, int, 0) for name in written)])

        async def work(process, claim):
            assert getattr(claim.value, read) == 1, "the worker read the default"

        make = producer(lambda number: kind(number, *[1] * len(written)), type=kind)
        return {"worker": worker(work, type=kind), "producer": make}

    old, new = release("size", "size"), release("width", "width")
    both = [release("size", "size", "width"), release("width", "size", "width")] if is_safe else []
    for step in (old, *both, new, *both[::-1], old):
        await app.drain()
        await app.deploy(**step)


async def _consumers_first(app, old, new, is_safe):
    await app.deploy(worker=worker(type=old), producer=producer(old, type=old))
    if is_safe:
        await app.deploy(worker=worker(type=new))
    await app.deploy(producer=producer(new, type=new))
    await app.deploy(producer=producer(old, type=old))
    await app.drain()
    await app.deploy(worker=worker(type=old))


@in_virtual_time
async def enum_member(app, is_safe=True):
    old, new = (
        make_dataclass("Job", [("number", int), ("channel", channel, list(channel)[-1])])
        for channel in (enum.Enum("Channel", "mail"), enum.Enum("Channel", "mail sms"))
    )
    await _consumers_first(app, old, new, is_safe)


@in_virtual_time
async def named_tuple_field(app, is_safe=True):
    class Old(NamedTuple):
        number: int

    class New(NamedTuple):
        number: int
        width: int = 100

    await _consumers_first(app, Old, New, is_safe)
