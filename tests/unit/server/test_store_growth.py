"""Runs each primitive's documented loop with ever-new names, and checks "What stays in the store".

A loop must return the store to its initial size, unless the page has a row for it. Then the row's bytes must
be exact, and its cleanup must work.
"""

import asyncio
import contextlib
import inspect
import re
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest

from raftcoord import BarrierBroken, aio
from raftcoord.client.handle import Handle
from raftcoord.objects.queue.replica.queue import ONCE_KEYS_MAX
from tests.support.fake_replica import on_jumping_time
from tests.support.server_harness import serving

PAGE = (Path(__file__).resolve().parents[3] / "docs/operations/store-growth.md").read_text("utf-8")
BYTES_BY_ROW = {
    title: int(size.replace(",", ""))
    for title, size in re.findall(r"(?m)^\| \*\*(.+?)\*\*.*?\| ([\d,]+) \|", PAGE)
}
NAMES = [f"request-{number:012}" for number in range(6)]  # 20 bytes each
VALUE = b"x" * 100
TTL_S = 1
EXPIRY_S = TTL_S + 6  # rate limits expire together, every five seconds


async def variable(name, ttl=None):
    await aio.Variable(name).set(VALUE, ttl=ttl)


async def ephemeral_variable(name):
    await aio.Variable(name).set(VALUE, ephemeral=True)


async def counter(name, ttl=None):
    await aio.Variable(name).add(ttl=ttl)


async def watch(name):
    async with contextlib.aclosing(aio.Variable(name).watch()) as changes:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(anext(changes), 0.01)


async def put_and_get(name):
    await aio.Queue(name).put(VALUE)
    await aio.Queue(name).get()


async def put_and_claim(name, **options):
    await aio.Queue(name, **options).put(VALUE)
    async with aio.Queue(name).claim():
        pass


async def claim_from_group(name):
    await aio.Queue(name).put(VALUE)
    async with aio.QueueGroup([name, f"{name}/urgent"]).claim():
        pass


async def configured_queue(name, ttl=None):
    await put_and_claim(name, deliveries_max=5, dead_letter=False, unused_ttl=ttl)


async def unread_reply(name, ttl=None):
    await aio.Queue(name, unused_ttl=ttl).put(VALUE)


async def parked_item(name):
    await aio.Queue("jobs").put(VALUE, group=NAMES[0])


async def dead_letter(name, ttl=None):
    await aio.Queue("failed").configure(unused_ttl=ttl or 0)
    jobs = aio.Queue("jobs", deliveries_max=1, dead_letter="failed", unused_ttl=ttl)
    await jobs.put(VALUE)
    await (await jobs.claim()).nack()


async def once(name, ttl="24h"):
    await aio.Queue("jobs").put(VALUE, key=name, once_for=ttl)
    await aio.Queue("jobs").get()


async def topic(name, ttl=None):
    subscription = await aio.Sub(name)
    await aio.Pub(name, retention_age=0.01, unused_ttl=ttl).put(VALUE)
    await subscription.get()


async def semaphore(name, ttl=None):
    async with aio.Semaphore(3, name, unused_ttl=ttl):
        pass


async def event(name, ttl=None):
    await aio.Event(name, unused_ttl=ttl).set()
    await aio.Event(name).wait()


async def latch(name, ttl=None):
    await aio.Latch(1, name, unused_ttl=ttl).count_down()
    await aio.Latch(1, name).wait()


async def barrier(name):
    await asyncio.gather(*(aio.Barrier(2, name).wait(10) for _ in range(2)))


async def broken_barrier(name):
    with pytest.raises((TimeoutError, BarrierBroken)):
        await aio.Barrier(2, name).wait(0.01)


async def rate_limit(name, ttl="1h"):
    await aio.RateLimit(name, 1, per=ttl).acquire()


async def started_schedule(name):
    await aio.Schedule(name, "reports", every="1d").start()


async def schedule_under_run(name):
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(aio.Schedule(name, "reports", every="1d").run(), 0.1)


async def service(name):
    async with await aio.Service(name).register("host1:8000"):
        await aio.Service(name).pick()


def holding(make):
    async def loop(name):
        async with make(name):
            pass

    return loop


class Loop(NamedTuple):
    """A loop's body for one name. With a `ttl` parameter, it also has a variant that expires."""

    classes: str
    run: Callable
    row: str | None = None
    remove: Callable | None = None


def delete_variable(name):
    return aio.Variable(name).delete()


def close_queue(name):
    return aio.Queue(name).delete()


def close_shared_queues(name):
    return asyncio.gather(close_queue("jobs"), close_queue("failed"))


def stop_schedule(name):
    return aio.Schedule(name).stop()


LOOPS = [
    Loop("Variable", variable, "Variable", delete_variable),
    Loop("Variable", counter, "Counter", delete_variable),
    Loop("Variable", ephemeral_variable),
    Loop("Variable", watch),
    Loop("Queue", put_and_get),
    Loop("Queue Claim", put_and_claim),
    Loop("QueueGroup", claim_from_group),
    Loop("Queue", configured_queue, "Empty queue with an option", close_queue),
    Loop("Queue", unread_reply, "Queue with an unread item", close_queue),
    Loop("Queue", parked_item, "Parked item", close_shared_queues),
    Loop("Queue", dead_letter, "Dead letter", close_shared_queues),
    Loop("Queue", once, "Deduplication key", close_shared_queues),
    Loop("Pub Sub", topic, "Topic", lambda name: aio.Pub(name).delete()),
    Loop("Semaphore", semaphore, "Semaphore", lambda name: aio.Semaphore(name=name).delete()),
    Loop("Event", event, "Event", lambda name: aio.Event(name).clear()),
    Loop("Latch", latch, "Latch", lambda name: aio.Latch(1, name).delete()),
    Loop("Barrier", barrier),
    Loop("Barrier", broken_barrier, "Broken barrier", lambda name: aio.Barrier(2, name).reset()),
    Loop("RateLimit", rate_limit, "Rate limit"),
    Loop("Schedule", started_schedule, "Started schedule", stop_schedule),
    Loop("Schedule", schedule_under_run, "Schedule after `run()`", stop_schedule),
    Loop("Service", service),
    Loop("Lock", holding(aio.Lock)),
    Loop("RLock", holding(aio.RLock)),
    Loop("RWLock", holding(lambda name: aio.RWLock(name).read())),
    Loop("RWLock", holding(lambda name: aio.RWLock(name).write())),
    Loop("MultiLock", holding(lambda name: aio.MultiLock([name, f"{name}/other"]))),
    Loop("Election", holding(lambda name: aio.Election(name, value="host1"))),
]


@pytest.mark.slow
@pytest.mark.parametrize("loop", LOOPS, ids=lambda loop: f"{loop.classes}-{loop.run.__name__}")
async def test_loop_leaves_nothing_but_its_row(tmp_path, loop):
    async def size_after(step, names, wait_s=0.1):
        async with aio.Client(server.config.listen, name="worker", **on_jumping_time({})):
            for name in names:
                await step(name)
        await asyncio.sleep(wait_s)
        # The store also keeps a bounded number of timestamps and tombstones, whatever its clients do.
        context = server._machine._context
        return (
            server.status()["store_bytes"] - context.revision_times.size_bytes - context.tombstones.size_bytes
        )

    async with serving(tmp_path) as server:
        initial = await size_after(loop.run, [])
        first = await size_after(loop.run, NAMES[:1])  # may create a queue that all names share
        last = await size_after(loop.run, NAMES[1:])
        if loop.row is None:
            assert (first, last) == (initial, initial)
            return
        assert (last - first) / len(NAMES[1:]) == BYTES_BY_ROW.get(loop.row)
        if loop.remove is not None:
            last = await size_after(loop.remove, NAMES)
            assert last == initial
        if "ttl" in inspect.signature(loop.run).parameters:
            assert await size_after(lambda name: loop.run(name.upper(), TTL_S), NAMES, EXPIRY_S) == last


def test_every_primitive_and_every_row_has_a_loop():
    classes = {name: kind for name in aio.__all__ if inspect.isclass(kind := getattr(aio, name))}
    primitives = {name for name, kind in classes.items() if issubclass(kind, Handle)}
    assert {name for loop in LOOPS for name in loop.classes.split()} == primitives
    assert {loop.row for loop in LOOPS} - {None} == BYTES_BY_ROW.keys()


def test_page_states_the_rate_that_reaches_the_limit_on_deduplication_keys():
    assert f"{ONCE_KEYS_MAX / (24 * 3600):.1f} new keys per second" in PAGE
