"""A worker sends only those writes to the quota reserve that a replica can decode there."""

import msgspec
import pytest

from raftcoord.brokers.quota import using_reserve
from raftcoord.client.session.dispatcher import store_full_handler
from raftcoord.objects.queue.operations import Put, PutMapped
from raftcoord.objects.store.operations import UseReserve
from raftcoord.protocol.errors import Code


@pytest.mark.parametrize(("put", "code"), [(Put, Code.OK), (PutMapped, Code.STORE_FULL)])
async def test_put_with_newer_queue_option_is_not_sent_to_reserve(put, code):
    async def send(operation):
        msgspec.msgpack.decode(msgspec.msgpack.encode(operation), type=UseReserve)
        return Code.OK, None

    with using_reserve():
        assert await store_full_handler.get()(put(b"\xa1q", [b"\x01"]), None, send) == (code, None)
