"""Subscribers that have caught up get pushed messages, with the guarantees of ordinary reads."""

import asyncio
import contextlib
import logging
import os
import re
from pathlib import Path

import pytest

from raftcoord import Admin, AuthenticationFailed, ClientState, aio
from raftcoord.client.session import feeds
from raftcoord.objects.topic.handle import MessagesMissed, TopicDeleted
from raftcoord.protocol.errors import CallTimeout, ClientClosed, Code, NoAnswer, SessionLost
from raftcoord.server.api import reads
from raftcoord.server.api.handshake import Phase
from raftcoord.server.api.read_barrier import ReadBarrier
from raftcoord.server.ops.prometheus import make_registry
from tests.support.autojump_loop import jumping_loop, let_pass, until
from tests.support.fake_replica import elapsed, on_jumping_time
from tests.support.server_harness import RawClient, leader_and_followers, serving


def connect(server, **options):
    options = on_jumping_time({"session_ttl": 60, "set_as_default": False, **options})
    client = aio.Client(server.config.listen, **options)
    jumping_loop().ending.push_async_callback(client.close)
    return client


async def waiting(*subs, timeout=None):
    gets = asyncio.gather(*(sub.get(timeout) for sub in subs), return_exceptions=True)
    await let_pass(0.1)
    return gets


async def deliver(pub, *subs, count=1):
    for number in range(count):
        gets = await waiting(*subs)
        await pub.put(number)
        assert await gets == [number] * len(subs)


async def caught_up(server, client=None, prefetch=100, **retention):
    """Return a publisher, and a subscriber whose push is open."""
    pub = aio.Pub("t", connect(server), **retention)
    sub = await aio.Sub("t", client=client or connect(server), prefetch=prefetch)
    await deliver(pub, sub, count=3)
    assert waiters(server) == 1
    return pub, sub


def waiters(server):
    return sum(len(topic.waiters) for topic in server.frontend._machine.kind("topics").table.values())


def counter(read):
    start = read()
    return lambda: read() - start


def commands(server):
    return counter(lambda: server.frontend._machine.commands_applied)


def bytes_sent(server):
    return counter(lambda: server.frontend._metrics.bytes_sent)


@contextlib.contextmanager
def socket_unread(sub):
    """Leave the responses in the socket, as a blocked event loop does."""
    transport = sub.client.core.dispatcher.connection._transport
    transport.pause_reading()
    yield
    transport.resume_reading()


@pytest.mark.parametrize("prefetch", [1, 7, 100])
@pytest.mark.parametrize("busy_s", [0, 0.2])
async def test_steady_subscriber_writes_nothing_to_the_log(server, prefetch, busy_s):
    pub, sub = await caught_up(server, prefetch=prefetch)
    applied = commands(server)
    for _ in range(20):
        await let_pass(busy_s)
        await deliver(pub, sub)
    assert (applied(), waiters(server)) == (20, 1)


async def test_delivery_costs_no_request(server):
    pub, sub = await caught_up(server)
    last_id = counter(lambda: sub.client.core.feeds._last_id)
    await deliver(pub, sub, count=20)
    assert last_id() == 0


@pytest.mark.parametrize("cancels", [False, True])
async def test_idle_polls_write_nothing_and_see_earlier_messages(server, cancels):
    pub = aio.Pub("t", connect(server))
    await pub.put("old")
    sub = await aio.Sub("t", client=connect(server))
    for number in range(30):
        if number == 2:
            applied = commands(server)
        with pytest.raises(TimeoutError, match=None if cancels else "had no new message"):
            await (asyncio.wait_for(sub.get(), 0.3) if cancels else sub.get(0.3))
    assert applied() == 0
    for number in range(6):
        await pub.put(number)
        assert await sub.get((0, 0.000001)[number % 2]) == number


async def test_single_reply_starts_no_feed(server):
    pub, sub = aio.Pub("t", connect(server)), aio.Sub("t", client=connect(server))
    await pub.put("old")
    await sub
    for _ in range(2):
        await deliver(pub, sub)
        assert waiters(server) == 0
        await let_pass(1.1)


async def test_anchor_holds_off_unused_ttl_and_ends_after_the_last_get(server):
    pub, sub = await caught_up(server, unused_ttl=3)
    gets = await waiting(sub)
    await let_pass(10)
    await pub.put("alive")
    assert await gets == ["alive"]
    await let_pass(2.1)
    assert waiters(server) == 0
    assert server.frontend._pushes.is_at_rest
    assert sub.client.core.at_work() == []
    await let_pass(4)
    assert (await pub.status()).next_offset == 0


async def test_worker_counts_as_one_waiter(server):
    pub, sub = await caught_up(server)
    for busy_s in [0, 0, 1.05, 0, 1.5, 2.05] * 3:
        await let_pass(busy_s)
        gets = await waiting(sub)
        assert waiters(server) == 1
        await pub.put(busy_s)
        await gets


async def test_nothing_is_buffered_for_a_later_get(server):
    pub, sub = await caught_up(server, retention_count=3)
    for number in range(10):
        await pub.put(number)
    with pytest.raises(MessagesMissed):
        await sub.get()
    assert (await sub.get(), sub.missed) == (7, 7)


async def test_push_stops_while_no_get_waits(server):
    pub, sub = await caught_up(server)
    await pub.put("unread")
    await let_pass(0.01)
    assert server.frontend._pushes.is_at_rest
    await pub.delete()
    with pytest.raises(TopicDeleted):
        await sub.get()


@pytest.mark.parametrize("batches", [[50], [50, 60]], ids=["open push", "ended push"])
async def test_messages_that_no_get_has_taken_count_as_lag(server, batches):
    pub, sub = await caught_up(server)
    with socket_unread(sub):
        for count in batches:
            await pub.put_many(range(count))
    await let_pass(0.1)
    observer = await RawClient.observer(server)
    assert [row[0] for row in (await observer.ask([-1, "subscribers"]))[2]] == [sum(batches)]


@pytest.mark.parametrize("has_neighbor", [False, True])
async def test_get_after_blocking_work_ignores_the_socket(server, has_neighbor):
    pub, sub = await caught_up(server, retention_age=0.02)
    neighbor = await waiting(*[aio.Sub("t", sub.offset, sub.client)] * has_neighbor)
    with socket_unread(sub):
        await pub.put("expired")
        await let_pass(0.06)
        await until(lambda: not server.frontend._machine.kind("topics").table[pub._key].values.length)
        gets = await waiting(sub, timeout=1)
    assert type((await gets)[0]) is CallTimeout
    assert await neighbor == ["expired"] * has_neighbor  # it was waiting in time


async def test_get_that_joins_a_waiting_neighbor_sees_an_earlier_message(server):
    pub, sub = await caught_up(server)
    neighbor = await waiting(aio.Sub("t", sub.offset, sub.client))
    with socket_unread(sub):
        await pub.put("new")
        gets = await waiting(sub)
    assert await gets == await neighbor == ["new"]


async def test_waiting_sub_fetches_a_whole_batch_whatever_its_credit(server):
    pub, sub = await caught_up(server, retention_count=10)
    gets = await waiting(sub)
    await pub.put_many(range(10))
    await pub.put_many(range(10, 20))
    assert await gets + [await sub.get() for _ in range(19)] == list(range(20))


@pytest.mark.parametrize("prefetches", [(2, 100), (100, 2)])
async def test_each_sub_keeps_its_own_prefetch(server, prefetches):
    pub, first = await caught_up(server, prefetch=prefetches[0])
    subs = first, aio.Sub("t", first.offset, first.client, prefetch=prefetches[1])
    gets = await waiting(*subs)
    await pub.put_many(range(50))
    assert await gets == [0, 0]
    assert [len(sub._messages) + 1 for sub in subs] == [min(50, prefetch) for prefetch in prefetches]


async def test_subs_at_different_offsets_get_their_own_messages(server):
    pub, sub = await caught_up(server)
    behind, next_one, last = [aio.Sub("t", sub.offset + step, sub.client) for step in (-1, 1, 3)]
    gets = await waiting(sub, behind, next_one, last)
    await pub.put_many(["a", "b"])
    await pub.put_many(["c", "d"])
    assert await gets == ["a", 2, "b", "d"]
    assert [await next_one.get(), await sub.get(), await sub.get()] == ["c", "b", "c"]


async def test_large_message_crosses_the_network_once(server):
    pub, sub = await caught_up(server)
    crowd, sent = [aio.Sub("t", sub.offset, sub.client) for _ in range(5)], bytes_sent(server)
    for _ in range(5):
        gets = await waiting(sub, *crowd)
        await pub.put(bytes(64_000))
        await gets
    assert sent() < 5 * 65_000
    for _ in range(5):
        gets = await waiting(crowd[0])
        await pub.put(bytes(64_000))
        await pub.put(bytes(64_000))  # while the worker is busy
        await gets
        await crowd[0].get()
    assert sent() < 15 * 65_000


@pytest.mark.parametrize(("retention", "prefetch"), [(1, 100), (1000, 2)], ids=["gaps", "backlog"])
async def test_slow_reader_writes_little(server, retention, prefetch):
    pub, sub = await caught_up(server, prefetch=prefetch, retention_count=retention)
    applied = commands(server)
    for number in range(60):
        await pub.put_many([number] * 3)
        await let_pass(0.05)
        with contextlib.suppress(MessagesMissed):
            await sub.get()
            continue
        await sub.get()
    assert (applied(), waiters(server)) == (60 + 1, 0)  # and the anchor's cancellation


async def test_subscriber_is_pushed_again_after_a_gap(server):
    pub, sub = await caught_up(server, retention_count=3)
    gets = await waiting(sub)
    await pub.put_many(range(10))
    assert (type((await gets)[0]), sub.missed) == (MessagesMissed, 7)
    assert [await sub.get() for _ in range(3)] == [7, 8, 9]
    await deliver(pub, sub, count=13)
    assert waiters(server) == 1


async def test_last_message_arrives_before_the_deletion(server):
    pub, sub = await caught_up(server)
    gets = await waiting(sub)
    await asyncio.gather(pub.put("done"), pub.delete(), pub.put("another topic"))
    assert await gets == ["done"]
    with pytest.raises(TopicDeleted):
        await sub.get()


async def test_deletion_ends_a_waiting_get(server):
    pub, sub = await caught_up(server)
    gets = await waiting(sub)
    await pub.delete()
    assert type((await gets)[0]) is TopicDeleted


async def test_close_ends_a_waiting_get(server):
    _, sub = await caught_up(server)
    gets, took = await waiting(sub), elapsed()
    await sub.client.close()
    assert type((await gets)[0]) is SessionLost
    assert (waiters(server), took() < 0.5) == (0, True)
    with pytest.raises(ClientClosed):
        await sub.get()


async def test_refused_push_is_tried_once_a_tick(server, monkeypatch):
    pub, sub = await caught_up(server)
    monkeypatch.setattr(reads, "WAITS_MAX", 0)
    await let_pass(0.1)
    last_id = counter(lambda: sub.client.core.feeds._last_id)
    await deliver(pub, sub, count=30)
    assert 2 <= -last_id() <= 4


async def test_subscriber_without_an_anchor_waits_in_the_log(server, monkeypatch):
    handlers = server.frontend._machine.kind("topics")
    wait_for = handlers.wait_for
    monkeypatch.setattr(
        handlers,
        "wait_for",
        lambda *call: (int(Code.TOO_LARGE), "refused") if call[-1].offset == 2**62 else wait_for(*call),
    )
    pub, sub = aio.Pub("t", connect(server)), await aio.Sub("t", client=connect(server))
    for number in range(15):
        gets = await waiting(sub)
        assert waiters(server) == 1
        await pub.put(number)
        assert await gets == [number]


async def test_topics_beyond_the_limit_use_ordinary_reads(server, monkeypatch):
    monkeypatch.setattr(feeds, "FEEDS_MAX", 1)
    pub, sub = await caught_up(server)
    gets = await waiting(sub)
    await let_pass(2)
    await deliver(aio.Pub("u", sub.client), await aio.Sub("u", client=sub.client), count=4)
    await deliver(aio.Pub("v", sub.client), await aio.Sub("v", client=sub.client), count=2)
    assert waiters(server) == 1
    assert len(sub.client.core.feeds._read_at) <= 1
    await pub.put("last")
    assert await gets == ["last"]


async def test_waiting_get_continues_on_the_next_leader_and_is_logged_once(servers, caplog):
    leader, _ = await leader_and_followers(servers)
    pub, sub = await caught_up(leader, connect(leader, slow_call=0.5))
    caplog.clear()
    caplog.set_level(logging.WARNING)
    gets = await waiting(sub)
    await let_pass(0.5)
    await leader.stop(graceful=False)
    await pub.put("after")
    assert await gets == ["after"]
    assert sum("slow_call operation=topic_read" in line for line in caplog.messages) == 1


@pytest.mark.parametrize("subscribers", [1, 2])
async def test_timed_get_keeps_its_timeout_without_a_leader(server, subscribers):
    _, sub = await caught_up(server)
    neighbors = await waiting(*[aio.Sub("t", sub.offset, sub.client)] * (subscribers - 1), timeout=5)
    with socket_unread(sub):
        took = elapsed()
        with pytest.raises(NoAnswer):
            await sub.get(1.5)
        assert 1.5 <= took() < 2.6
    await neighbors


@pytest.mark.parametrize("timeout_s", [0.5, 3])
async def test_timeout_in_an_outage_ends_with_that_of_an_ordinary_wait(server, timeout_s):
    _, sub = await caught_up(server)
    took = elapsed()

    async def end_of(call):
        with pytest.raises(CallTimeout):
            await call
        return took()

    ends = asyncio.gather(
        end_of(sub.get(timeout_s)), end_of(aio.Variable("unset", sub.client).get(timeout_s))
    )
    await let_pass(0.1)
    await server.stop(graceful=False)
    pushed_s, ordinary_s = await ends
    assert pushed_s == pytest.approx(ordinary_s, abs=0.05)


async def test_timeout_in_an_outage_gets_no_fresh_grace_period_from_the_next_connection(server, monkeypatch):
    _, sub = await caught_up(server)
    took, gets = elapsed(), await waiting(sub, timeout=0.5)
    add = ReadBarrier.add
    server.frontend.set_phase(Phase.STOPPING)
    sub.client.core.disconnect("a test")
    await let_pass(0.6)
    monkeypatch.setattr(ReadBarrier, "add", lambda *work, is_read=False: is_read or add(*work))
    server.frontend.set_phase(Phase.RUNNING)
    [error] = await gets
    assert (type(error), sub.client.state, took()) == (
        NoAnswer,
        ClientState.CONNECTED,
        pytest.approx(1.1, abs=0.05),
    )


async def test_close_in_an_outage_ends_a_waiting_get(server):
    _, sub = await caught_up(server)
    gets = await waiting(sub)
    await server.stop(graceful=False)
    await let_pass(0.1)
    await sub.client.close()
    assert type((await gets)[0]) is ClientClosed


@pytest.mark.parametrize("timeout_s", [None, 0.4])
async def test_waiting_get_survives_a_token_that_is_updated_late(tmp_path, monkeypatch, timeout_s):
    secret = "a secret of the replicas"
    async with serving(tmp_path, secret=secret) as server:
        admin = Admin(server.config.listen, secret=secret)
        for name in "publisher", "reader":
            monkeypatch.setenv("RAFTCOORD_TOKEN", await asyncio.to_thread(admin.add_token, name, write=["*"]))
            if name == "publisher":
                pub = aio.Pub("t", connect(server, token=os.environ["RAFTCOORD_TOKEN"]))
        sub = await aio.Sub("t", client=connect(server))
        await deliver(pub, sub, count=3)
        gets = await waiting(sub, timeout=timeout_s)
        token = await asyncio.to_thread(admin.rotate_token, "reader")
        with pytest.raises(AuthenticationFailed):  # a later caller fails alone, as any new call does
            await aio.Sub("t", sub.offset, sub.client).get()
        await let_pass(2)
        monkeypatch.setenv("RAFTCOORD_TOKEN", token)
        await pub.put("after")
        [result] = await gets
        assert result == "after" if timeout_s is None else isinstance(result, CallTimeout)


@pytest.mark.slow
async def test_subscriber_of_an_hours_age_gives_no_alert_a_reason(virtual_wall_clock, server, caplog):
    rules = (Path(__file__).parents[3] / "cluster" / "alerts.yml").read_text("utf-8")
    names = set(re.findall(r"raftcoord_\w+", rules))

    def samples():
        families = make_registry(server.observe, server.config.data_dir).collect()
        found = [sample for family in families for sample in family.samples if sample.name in names]
        return {(sample.name, *sample.labels.values()): sample.value for sample in found}

    pub, sub = await caught_up(server, retention_count=3)
    gets, before = await waiting(sub), samples()
    caplog.clear()
    caplog.set_level(logging.WARNING)
    for _ in range(6):
        await let_pass(600)
        await pub.put(0)
        assert await gets == [0]
        gets = await waiting(sub)
    assert [info.waiting_for_s > 3600 async for info in pub.client.names()] == [True]
    moved = {key[0] for key, value in samples().items() if before[key] != value}
    assert ("raftcoord_lock_stalled_seconds",) in before
    traffic = {"raftcoord_disk_free_bytes", "raftcoord_last_index", "raftcoord_sync_duration_seconds_bucket"}
    assert moved <= {*traffic, "raftcoord_store_bytes"}
    assert samples()["raftcoord_store_bytes",] < before["raftcoord_store_bytes",] + 1000
    assert caplog.messages == []
