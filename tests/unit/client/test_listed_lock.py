"""What a listing says about a lock."""

from raftcoord import aio
from tests.support.fake_replica import Peer
from tests.support.machine_replica import harness_at, serve


async def test_shared_lock_lists_the_fencing_token_of_its_newest_holder():
    async def listed():
        return [info.revision async for info in client.names(kind="lock")]

    async with Peer() as peer:
        serve(peer, harness_at())
        client = aio.Client(peer.address, set_as_default=False)
        async with client, aio.RWLock("l", client).read() as older:
            async with aio.RWLock("l", client).read() as newer:
                assert older.fence < newer.fence
                assert await listed() == [newer.fence]
            assert await listed() == [older.fence]
