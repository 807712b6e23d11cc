"""Orders of events on a pooled connection that real processes produce too rarely to test."""

import asyncio
from unittest import mock

import pytest

from raftcoord.client.net.connection import ClientLink
from raftcoord.http_api.capacity import Capacity
from raftcoord.http_api.links import DETACH_ID, SILENT_TICKS_MAX, Link, LinkPool
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import encode_frame
from raftcoord.runtime import Runtime

pytestmark = pytest.mark.slow


def connection():
    connected = ClientLink("leader:7400", lambda message: None, lambda: None)
    connected.connection_made(mock.Mock(**{"get_extra_info.return_value": None}))
    return connected


def pool():
    core = mock.Mock(is_closing=True)
    return LinkPool(core, mock.Mock(), Runtime(), Capacity())


def test_gateway_link_closed_during_handshake_stays_closed():
    async def main():
        closed = connection()
        closed.close()
        assert not Link(closed, pool()).connection.is_open

    asyncio.run(main())


@pytest.mark.parametrize(("code", "is_reused"), [(Code.OK, True), (Code.BUSY, False)])
def test_gateway_link_is_reused_only_after_detach_without_stale_messages(code, is_reused):
    async def main():
        links = pool()
        link = Link(connection(), links)
        grant = encode_frame([1, Code.OK, 7])
        link.connection.data_received(grant)
        links.release(link)
        link.connection.data_received(grant)
        assert not links._idle
        link.connection.data_received(encode_frame([DETACH_ID, code, None]))
        assert link.connection.is_open == bool(links._idle) == is_reused
        if is_reused:
            hello = asyncio.create_task(links.hello({}))
            await asyncio.sleep(0)
            link.connection.data_received(encode_frame(["welcome"]))
            assert await hello == (link, ["welcome"])

    asyncio.run(main())


def test_gateway_closes_link_when_leader_response_is_overdue():
    async def main():
        links = pool()
        links.put_back(link := Link(connection(), links))
        hello = asyncio.create_task(links.hello({}))
        await asyncio.sleep(0)
        for _ in range(SILENT_TICKS_MAX):
            assert link.connection.is_open
            links._tick()
        assert await hello == (link, None)

    asyncio.run(main())
