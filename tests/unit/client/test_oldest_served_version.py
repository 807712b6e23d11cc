"""A client refuses a cluster below the oldest served version at once, and names the remedy."""

import pytest

from raftcoord import UnsupportedVersion, aio
from raftcoord.protocol.versions import OLDEST_SERVED_VERSION, THIS_RELEASE
from tests.support.fake_replica import Peer, elapsed, on_jumping_time, unconnected, welcome
from tests.support.old_cluster import release_at
from tests.support.server_harness import serving_three

CALLS = {
    "connect": lambda client: client.connect(),
    "write": lambda client: aio.Variable("v", client).set(1),
    "read": lambda client: aio.Variable("v", client).get(default=None),
    "cached read": lambda client: aio.Variable("v", client).get(default=None, max_age=60),
    "wait": lambda client: aio.Lock("l", client).acquire(),
    "worker": lambda client: anext(aio.Queue("q", client=client).claims()),
    "concurrent worker": lambda client: aio.Queue("q", client=client).work(nothing, concurrency=4),
    "schedule": lambda client: aio.Schedule("s", "q", every="1m", client=client).run(),
    "subscriber": lambda client: aio.Sub("t", client=client).get(),
    "watch": lambda client: anext(client.watch("a/")),
}


async def nothing(job):
    pass


@pytest.mark.parametrize("version", [1, OLDEST_SERVED_VERSION - 1])
@pytest.mark.parametrize("read_from_followers", [False, True])
async def test_every_call_is_refused_at_once_below_the_oldest_served_version(
    tmp_path, version, read_from_followers
):
    async with serving_three(tmp_path, [release_at(version)] * 3) as servers:
        options = on_jumping_time({"set_as_default": False, "read_from_followers": read_from_followers})
        for name, call in CALLS.items():
            client, took = aio.Client([server.config.listen for server in servers], **options), elapsed()
            with pytest.raises(UnsupportedVersion, match=rf"at version {version}, .*`raftcoord upgrade`"):
                await call(client)
            assert took() < 1, name
            await client.close()


@unconnected(hello=lambda *_: welcome(version=OLDEST_SERVED_VERSION - 1))
async def test_refused_client_sends_nothing_and_works_after_the_upgrade(peer: Peer, client: aio.Client):
    with pytest.raises(UnsupportedVersion):
        await aio.Variable("v", client).set(1)
    assert not peer.requests
    peer.hello = lambda *_: welcome(version=THIS_RELEASE.max_version)
    await aio.Variable("v", client).set(2)
    assert len(peer.requests) == 1


@unconnected(hello=lambda *_: welcome(version=OLDEST_SERVED_VERSION))
async def test_oldest_served_version_is_served(peer: Peer, client: aio.Client):
    await aio.Variable("v", client).set(1)
    assert client.cluster_version == OLDEST_SERVED_VERSION
