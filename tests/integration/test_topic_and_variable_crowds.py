"""A web server gives each of 1,000 WebSockets its own subscription or watch, while leaders are killed."""

from __future__ import annotations

import asyncio
import contextlib
import resource

import pytest
from aiohttp import ClientSession, TCPConnector, web

from raftcoord import LocalCluster, aio

pytestmark = pytest.mark.slow

SOCKETS, LAST = 1000, 40


async def subscribe(number):
    sub = aio.Sub("news", "start", read_from_followers=number % 4 == 1)
    while True:
        with contextlib.suppress(TimeoutError):
            yield await sub.get(timeout=None if number % 10 else 0.05)


async def watch(number):
    async for change in aio.Variable("news").watch():
        yield change.value


async def serve_through_failovers(cluster, stream):
    async def forward(request):
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        async with contextlib.aclosing(stream(int(request.query["number"]))) as values:
            async for value in values:
                await socket.send_json(value)
                if value == LAST:
                    break
        return socket

    async def receive(socket):
        return [message.json() async for message in socket]

    async with (
        aio.Client(cluster.address, session_ttl=60, timeout=60),
        await asyncio.get_running_loop().create_server(web.Server(forward), "127.0.0.1", 0) as server,
        ClientSession(connector=TCPConnector(limit=0)) as browser,
    ):
        write = aio.Pub("news").put if stream is subscribe else aio.Variable("news").set
        await write(0)
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        sockets = [await browser.ws_connect(f"{url}/?number={n}") for n in range(SOCKETS)]
        received = asyncio.gather(*map(receive, sockets))
        for value in range(1, LAST + 1):
            if value % 13:
                await write(value)
            else:
                leader = await asyncio.to_thread(cluster.leader)
                await asyncio.gather(write(value), asyncio.to_thread(cluster.kill, leader))
                await asyncio.to_thread(cluster.restart, leader)
        return await received


@pytest.mark.parametrize("stream", [subscribe, watch])
def test_crowd_has_no_gap_or_repeat_and_ends_on_the_latest_value(stream, request):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    request.addfinalizer(lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard)))
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 3 * SOCKETS), hard))
    with LocalCluster(3) as cluster:
        received = asyncio.run(serve_through_failovers(cluster, stream))
    assert len(received) == SOCKETS
    for values in received:
        assert values == (list(range(LAST + 1)) if stream is subscribe else sorted({*values, LAST}))
