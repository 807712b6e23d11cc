"""An omitted option changes nothing that is stored."""

import pytest

from raftcoord import aio
from raftcoord.objects.queue.operations import ConfigureTimed
from raftcoord.objects.queue.options import OptionMap, TimedOptions
from raftcoord.objects.topic.operations import Publish
from raftcoord.protocol.values import pack_name
from tests.support.fake_replica import Peer, unconnected
from tests.support.machine_replica import harness_at, serve

KEY = pack_name("t")
CHOSEN, DEFAULTS = (50_000, 2**29, 9000), (10_000, 2**26, 0)


async def put(client, pub):
    await pub.put(1)


async def transact(client, pub):
    await client.transact(lambda transaction: transaction.publish(pub, 1))


async def pipeline(client, pub):
    async with client.pipeline() as writes:
        await writes.publish(pub, 1)


async def mixed_pipeline(client, pub):
    async with client.pipeline() as writes:
        await writes.set(aio.Variable("a", client), 1)
        await writes.publish(pub, 1)
        await writes.set(aio.Variable("b", client), 1)


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize("publish", [put, transact, pipeline, mixed_pipeline])
@pytest.mark.parametrize(
    ("before", "options", "after"),
    [
        (CHOSEN, {}, CHOSEN),
        (CHOSEN, {"retention_age": 1}, (50_000, 2**29, 1000)),
        (CHOSEN, {"retention_age": None}, (50_000, 2**29, 0)),
        (CHOSEN, {"retention_count": 10_000}, (10_000, 2**29, 9000)),
        (None, {}, DEFAULTS),
        (None, {"retention_bytes": 99}, (10_000, 99, 0)),
    ],
)
@unconnected()
async def test_publish_changes_only_given_limits(
    peer: Peer, client, publish, is_connected, before, options, after
):
    harness = serve(peer, harness_at())
    if before:
        harness.open().send(Publish(KEY, *before, [b"\x00"]))
    if is_connected:
        await client.connect()
    await publish(client, aio.Pub("t", client, **options))
    topic = harness.machine.kind("topics").table[KEY]
    assert (topic.count_max, topic.bytes_max, topic.age_ms_max) == after
    assert list(topic.values).count(b"\x01") == 1


@pytest.mark.parametrize("options", [{}, {"retention_age": None}, {"retention_count": 10_000}])
@unconnected()
async def test_pickled_publisher_has_exactly_the_given_limits(peer: Peer, client, options):
    _, (_, pickled, *_) = aio.Pub("t", client, **options).__reduce__()
    assert pickled == {"name": "t", **options}


@unconnected()
async def test_queue_calls_keep_omitted_options(peer: Peer, client):
    harness = serve(peer, harness_at())
    harness.open().send(ConfigureTimed(KEY, TimedOptions(9, 8, 7, b"\xa1d", unused_ttl_ms=6000)))
    queue = aio.Queue("t", client=client)
    await queue.put(1)
    await client.transact(lambda transaction: transaction.put(queue, 2))
    await queue.get()
    await queue.configure(maxsize=5)
    assert harness.machine.kind("queues").table[KEY].options == OptionMap(5, 8, 7, b"\xa1d", 6000)
