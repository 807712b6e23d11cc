"""`unused_ttl` of topics, semaphores, events and latches, from the handles to a real state machine."""

from functools import partial

import pytest

from raftcoord import LockLost, aio
from raftcoord.objects.latch import operations as latch
from raftcoord.objects.semaphore import operations as semaphore
from raftcoord.objects.store.operations import Commit, Find
from raftcoord.objects.topic import operations as topic
from raftcoord.protocol.errors import Code
from raftcoord.protocol.values import pack_name
from tests.support.fake_replica import Peer, unconnected
from tests.support.machine_replica import harness_at, serve

KEY = pack_name("x")


async def lease(handle):
    async with handle:
        pass


async def pipelined(pub):
    async with pub.client.pipeline() as writes:
        await writes.publish(pub, 1)
        await writes.publish(pub, 2)


USES = {
    "event": (aio.Event, aio.Event.set),
    "latch": (partial(aio.Latch, 2), aio.Latch.count_down),
    "semaphore": (partial(aio.Semaphore, 2), lease),
    "topic": (aio.Pub, lambda pub: pub.put(1)),
    "pipeline": (aio.Pub, pipelined),
    "topic in transaction": (aio.Pub, lambda pub: pub.client.transact(lambda t: t.publish(pub, 1))),
    "event in transaction": (aio.Event, lambda flag: flag.client.transact(lambda t: t.set_event(flag))),
}
each_use = pytest.mark.parametrize(("make", "use"), USES.values(), ids=USES)


def exists_after(harness, milliseconds):
    harness.restore()
    harness.let_pass(milliseconds)
    return bool(harness.ask(Find([KEY]))[1])


@each_use
@unconnected()
async def test_write_without_ttl_restarts_the_stored_ttl(peer: Peer, client, make, use):
    harness = serve(peer, harness_at())
    await use(make("x", client, unused_ttl="1s"))
    assert exists_after(harness, 999)
    await use(make("x", client))
    assert exists_after(harness, 999)
    assert not exists_after(harness, 1)
    assert harness.machine.prefixes.usage() == []


@each_use
@unconnected()
async def test_zero_removes_the_ttl(peer: Peer, client, make, use):
    harness = serve(peer, harness_at())
    await use(make("x", client, unused_ttl="1s"))
    harness.let_pass(1)  # at time 0, an immediate deadline would look like no deadline
    await use(make("x", client, unused_ttl=0))
    assert exists_after(harness, 10_000)


@each_use
@unconnected()
async def test_ttl_is_validated_and_pickled_only_if_given(peer: Peer, client, make, use):
    assert make("x", client, unused_ttl="1s").__reduce__()[1][1]["unused_ttl"] == "1s"
    assert "unused_ttl" not in make("x", client).__reduce__()[1][1]
    with pytest.raises(ValueError, match="unused_ttl"):
        make("x", client, unused_ttl=-1)


@pytest.mark.parametrize("kind", ["event", "topic"])
@pytest.mark.parametrize("ttl", [None, "1s"])
@unconnected()
async def test_fenced_semaphore_checks_its_lease_atomically_with_the_write(peer: Peer, client, kind, ttl):
    harness, (make, use) = serve(peer, harness_at()), USES[kind]
    answers = peer.answers

    def close_before_write(request):
        if request.operation != Commit(getattr(request.operation, "conditions", []), []):
            harness.open().send(semaphore.Close(pack_name("s")))
        return answers(request)

    seats = aio.Semaphore(1, "s", client, fenced=True)
    await seats.acquire()
    peer.answers = close_before_write
    with pytest.raises(LockLost):
        await use(make("x", client, unused_ttl=ttl))
    assert not exists_after(harness, 0)


@pytest.mark.parametrize(
    "operations",
    [
        [semaphore.AcquireTimed(KEY, 1, True, 1000)],
        [latch.CountDownTimed(KEY, 2, 1, 1000), latch.Wait(KEY, 2)],
        [topic.PublishTimed(KEY, None, None, None, [b"1"], 1000), topic.Read(KEY, 10**6, 1)],
    ],
)
def test_timer_starts_when_the_last_holder_or_waiter_is_gone(operations):
    harness = harness_at()
    user = harness.open()
    for operation in operations:
        user.send(operation)
    assert exists_after(harness, 5000)
    harness.expire(user)
    assert exists_after(harness, 999)
    assert not exists_after(harness, 1)


@each_use
@unconnected()
async def test_recreated_object_expires_only_by_its_own_ttl(peer: Peer, client, make, use):
    harness = serve(peer, harness_at())
    for ttl in ("1s", "1s", None):
        await use(make("x", client, unused_ttl=ttl))
        for milliseconds, exists in ((999, True), (1, ttl is None)):
            harness.let_pass(milliseconds)  # a restore would discard a leftover deadline
            assert bool(harness.ask(Find([KEY]))[1]) == exists


def test_timer_of_a_deleted_topic_spares_its_successor():
    harness = harness_at()
    user = harness.open()
    user.send(topic.PublishTimed(KEY, None, None, None, [b"1"], 1000))
    user.send(topic.Delete(KEY))
    user.send(topic.Publish(KEY, 10, 1000, 0, [b"2"]))
    harness.let_pass(1000)
    assert exists_after(harness, 0)


def test_each_waiter_stops_a_running_timer():
    harness = harness_at()
    harness.open().send(latch.CountDownTimed(KEY, 2, 1, 1000))
    for _ in range(2):
        waiter = harness.open()
        waiter.send(latch.Wait(KEY, 2))
        assert exists_after(harness, 5000)
        harness.expire(waiter)
        assert exists_after(harness, 999)
    assert not exists_after(harness, 1)


def test_expired_topic_never_reuses_its_offsets():
    harness = harness_at()
    user, publish = harness.open(), topic.PublishTimed(KEY, None, None, 500, [b"1"] * 50, 1000)
    _, (_, end) = user.send(publish)
    assert not exists_after(harness, 1000)
    assert user.send(publish)[1][0] > end
    assert harness.ask(topic.Read(KEY, end, 1))[0] == Code.CLOSED
