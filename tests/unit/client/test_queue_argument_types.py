"""Queue arguments of the wrong type are rejected before anything is sent."""

import pytest

from raftcoord import aio
from tests.support.fake_replica import Peer


@pytest.mark.parametrize("name", ["jobs", b"jobs"])
async def test_queue_group_does_not_split_a_single_name(name):
    async with Peer() as peer, aio.Client(peer.address, set_as_default=False) as client:
        with pytest.raises(TypeError, match="not a single"):
            aio.QueueGroup(name, client)


@pytest.mark.parametrize("batch", ["2", 2.0])
async def test_batch_must_be_a_bool_or_an_int(batch):
    async with Peer() as peer, aio.Client(peer.address, set_as_default=False) as client:
        with pytest.raises(TypeError, match="batch must be a bool or an int"):
            await aio.Queue("jobs", client=client).get(batch=batch)
        assert not peer.requests
