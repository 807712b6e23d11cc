"""In a burst of variable watches, the leader delays their registration in the log."""

import asyncio
import contextlib

import pytest

from raftcoord import aio
from raftcoord.objects.variable.operations import Delete, Get, Set, Watch
from raftcoord.protocol.errors import Code
from raftcoord.protocol.sessions import Cancel
from raftcoord.protocol.values import pack_name
from raftcoord.server.api import deferred_watches
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import jumping_loop, until
from tests.support.fake_replica import on_jumping_time
from tests.support.server_harness import NAME, VALUE, RawClient, leader_and_followers

OTHER = pack_name("another name")
DEFER_S = 3.0  # longer than any round trip in virtual time


@pytest.fixture(autouse=True)
def every_watch_is_in_a_burst(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deferred_watches, "BURST_WATCHES", 0)
    monkeypatch.setattr(deferred_watches, "DEFER_S", DEFER_S)


def deferred_at(server: ReplicaServer) -> int:
    return len(server.frontend.deferred_watches.by_connection)


async def connect(server: ReplicaServer, number: int, ttl_ms: int = 60_000) -> RawClient:
    return await RawClient.with_session(server, nonce=bytes([number]) * 16, ttl_ms=ttl_ms)


async def deferred_watcher(server: ReplicaServer, number: int, watch: Watch) -> RawClient:
    client, count = await connect(server, number), deferred_at(server)
    client.send([1, 0, watch])
    await until(lambda: deferred_at(server) == count + 1)
    return client


async def ask_without_delay(client: RawClient, message: list[object]) -> object:
    began_at = jumping_loop().time()
    response = await client.ask(message)
    assert jumping_loop().time() - began_at < DEFER_S / 2
    return response


@pytest.mark.parametrize("change", [Set(NAME, b"\x01"), Delete(NAME)], ids=["set", "delete"])
async def test_change_serves_deferred_watches_without_registering_them(
    server: ReplicaServer, change: Set | Delete
) -> None:
    writer = await connect(server, 0)
    _, _, revision = await writer.ask([1, 0, Set(NAME, VALUE)])
    watchers = [await deferred_watcher(server, number, Watch(NAME, revision)) for number in (1, 2)]
    await deferred_watcher(server, 3, Watch(OTHER, 0))
    _, _, result = await writer.ask([2, 1, change])
    for watcher in watchers:
        assert await watcher.receive() == [
            1,
            Code.OK,
            [b"\x01", result] if type(change) is Set else [None, 0],
        ]
    assert (deferred_at(server), server.counts()["waiters"]) == (1, 0)


async def test_each_deferred_watch_is_registered_at_its_own_deadline(server: ReplicaServer) -> None:
    loop, watchers = jumping_loop(), []
    for number in (1, 2):
        watchers.append((loop.time(), await deferred_watcher(server, number, Watch(NAME, 0))))
        await until(lambda: loop.time() > watchers[0][0] + 1)
    for began_at, watcher in watchers:
        assert await watcher.receive() == [1, Code.WAITING, None]
        assert DEFER_S <= loop.time() - began_at < DEFER_S + 0.9
    assert server.frontend.deferred_watches.is_at_rest
    _, _, revision = await (await connect(server, 0)).ask([1, 0, Set(NAME, VALUE)])
    for _, watcher in watchers:
        assert await watcher.receive() == [1, Code.OK, [VALUE, revision]]


async def test_next_request_releases_deferred_watch(server: ReplicaServer) -> None:
    watcher = await deferred_watcher(server, 1, Watch(NAME, 0))
    began_at = jumping_loop().time()
    watcher.send([2, 0, Watch(OTHER, 0)])
    responses = [await watcher.receive() for _ in range(2)]
    assert responses == [[1, Code.WAITING, None], [2, Code.WAITING, None]]
    assert jumping_loop().time() - began_at < DEFER_S / 2


async def test_cancelled_deferred_watch_leaves_no_waiter(server: ReplicaServer) -> None:
    watcher = await deferred_watcher(server, 1, Watch(NAME, 0))
    watcher.send([2, 0, Cancel(1)])
    assert [2, Code.OK, [Code.CANCELLED, None]] in [await watcher.receive() for _ in range(2)]
    assert (await watcher.ask([3, 2, Get(NAME, wait=False)]))[:2] == [3, Code.UNSET]
    assert (deferred_at(server), server.counts()["waiters"]) == (0, 0)


async def test_watch_that_need_not_wait_is_not_deferred(server: ReplicaServer) -> None:
    client = await connect(server, 0)
    assert await ask_without_delay(client, [1, 0, Watch(NAME, 0, wait=False)]) == [1, Code.EMPTY, None]
    assert await ask_without_delay(client, [2, 1, Watch(NAME, 7)]) == [2, Code.OK, [None, 0]]


@pytest.mark.parametrize(
    ("constant", "value"), [("BURST_WATCHES", 1), ("DEFERRED_MAX", 0), ("SESSION_TTL_MS_MIN", 60_001)]
)
async def test_watch_outside_deferral_limits_is_registered_immediately(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch, constant: str, value: int
) -> None:
    monkeypatch.setattr(deferred_watches, constant, value)
    assert await ask_without_delay(await connect(server, 0), [1, 0, Watch(NAME, 0)]) == [
        1,
        Code.WAITING,
        None,
    ]


async def test_burst_ends_with_its_window(server: ReplicaServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deferred_watches, "BURST_WATCHES", 1)
    await (await connect(server, 0)).ask([1, 0, Watch(NAME, 0)])
    assert await (await deferred_watcher(server, 1, Watch(NAME, 0))).receive() == [1, Code.WAITING, None]
    assert await ask_without_delay(await connect(server, 2), [1, 0, Watch(NAME, 0)]) == [
        1,
        Code.WAITING,
        None,
    ]


async def test_watches_deferred_by_former_leader_get_change_from_new_leader(
    servers: list[ReplicaServer],
) -> None:
    leader, _ = await leader_and_followers(servers)
    addresses, options = [server.config.listen for server in servers], on_jumping_time({"session_ttl": 60})
    async with contextlib.AsyncExitStack() as stack:
        clients = [aio.Client(addresses, set_as_default=False, **options) for _ in range(3)]
        writer, *watchers = [aio.Variable("v", await stack.enter_async_context(each)) for each in clients]
        changes = asyncio.gather(*(watcher.next_change(0) for watcher in watchers))
        await until(lambda: deferred_at(leader) == 2)
        await leader._transfer_leadership()
        await until(lambda: not leader.frontend.is_serving)
        assert leader.frontend.deferred_watches.is_at_rest
        await writer.set("new")
        assert [change.value for change in await changes] == ["new", "new"]
