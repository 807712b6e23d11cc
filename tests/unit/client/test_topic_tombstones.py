"""A subscription that started before its topic existed learns of the topic's deletion."""

import copy

import pytest

from raftcoord import CallTimeout, TopicDeleted, aio
from raftcoord.machine import tombstones
from raftcoord.objects.topic.operations import Delete, LastDeleted, Publish
from tests.support.autojump_loop import let_pass
from tests.support.machine_harness import Harness, upgraded
from tests.support.server_harness import client_at_version


@pytest.mark.parametrize("is_recreated", [False, True])
@pytest.mark.parametrize("options", [{}, {"from_offset": "start"}, {"read_from_followers": True}], ids=str)
async def test_new_topic_that_is_deleted_before_the_first_get_raises(tmp_path, options, is_recreated):
    async with client_at_version(tmp_path, 10) as (_, client):
        pub = aio.Pub("t", client)
        for _ in range(2):  # the second subscription starts after a deletion
            sub = await aio.Sub("t", client=client, **options)
            with pytest.raises(CallTimeout):
                await sub.get(0)
            await pub.put("done")
            await pub.delete()
            if is_recreated:
                await pub.put("another job")
            for each in sub, copy.copy(sub):
                with pytest.raises(TopicDeleted):
                    await each.get()
            await pub.delete()


async def test_new_topic_that_expires_before_the_first_get_raises(tmp_path):
    async with client_at_version(tmp_path, 10) as (_, client):
        sub = await aio.Sub("t", client=client)
        await aio.Pub("t", client, unused_ttl="100ms").put("done")
        await let_pass(1)
        with pytest.raises(TopicDeleted):
            await sub.get()


async def test_subscription_continues_with_a_later_topic_before_cluster_version_10(tmp_path):
    async with client_at_version(tmp_path, 9) as (_, client):
        pub, sub = aio.Pub("t", client), await aio.Sub("t", client=client)
        await pub.put("done")
        await pub.delete()
        await pub.put("another job")
        assert await sub.get() == "another job"


def test_topic_with_the_oldest_deletion_is_forgotten_first(monkeypatch):
    monkeypatch.setattr(tombstones, "TOMBSTONES_MAX", 2)
    harness = upgraded(Harness(), 10)
    client = harness.open()
    for name in b"a", b"b", b"a", b"c":
        client.send(Publish(name, 1, 1, 0, [b"\x01"]))
        client.send(Delete(name))
        harness.restore()
    remembered = [harness.machine.query(LastDeleted(name))[1] > 0 for name in (b"a", b"b", b"c")]
    assert remembered == [True, False, True]
