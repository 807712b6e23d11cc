"""Standby connections to followers, which report a new leader and spare clients a handshake with it."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Admin, aio
from raftcoord.client.net.standby import PAUSE_S, RENEW_AFTER_S, RETRY_AFTER_S
from raftcoord.client.states import ClientState
from raftcoord.objects.store.operations import Changes
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import MAGIC, PROTOCOL_VERSION
from raftcoord.server.net.connection import OBSERVER_IDLE_TIMEOUT_S, ConnectionState
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import let_pass, until
from tests.support.fake_replica import Peer, on_jumping_time, refusal, unconnected, welcome
from tests.support.server_harness import (
    RawClient,
    leader_and_followers,
    leader_of,
    serving,
    serving_three,
    session_options,
)

pytestmark = pytest.mark.slow

SECRET = "a secret of the replicas"
LEISURE_S = 6 * PAUSE_S


@asynccontextmanager
async def connected(servers: list[ReplicaServer], **options: Any) -> AsyncIterator[aio.Client]:
    """Yield a client with a token and a single configured address."""
    leader = leader_of(servers).config.listen
    token = await asyncio.to_thread(Admin(leader, secret=SECRET).add_token, "worker", write=["*"])
    async with aio.Client(leader, token=token, set_as_default=False, **on_jumping_time(options)) as client:
        yield client


def standby_count(server: ReplicaServer) -> int:
    return sum(each.state is ConnectionState.STANDBY for each in server.frontend.connections)


async def test_standby_connection_lets_failover_skip_new_handshake(tmp_path: Path) -> None:
    async with serving_three(tmp_path, secret=SECRET) as servers, connected(servers) as client:
        lock = aio.Lock("l", client)
        await lock.acquire()
        session, leader = client.session_id, leader_of(servers)
        await let_pass(LEISURE_S)
        followers = [server for server in servers if server is not leader]
        assert [standby_count(server) for server in followers] == [1, 1]
        assert standby_count(leader) == 0
        accepted = [server.metrics.connections_accepted for server in followers]
        await leader.stop(graceful=False)
        await lock.release()
        assert client.session_id == session
        assert [server.metrics.connections_accepted for server in followers] == accepted
        assert sum(map(standby_count, followers)) == 1, "the other follower still has a standby connection"


async def test_idle_standby_connections_stay_open_until_client_closes(tmp_path: Path) -> None:
    async with serving_three(tmp_path, secret=SECRET) as servers:
        async with connected(servers):
            await let_pass(LEISURE_S)
            accepted = [server.metrics.connections_accepted for server in servers]
            await let_pass(3 * OBSERVER_IDLE_TIMEOUT_S)
            assert sum(map(standby_count, servers)) == 2
            assert [server.metrics.connections_accepted for server in servers] == accepted
            assert not any(server.metrics.rejected for server in servers)
        await until(lambda: not any(len(server.frontend.connections) for server in servers))


async def test_closed_standby_connection_is_reopened(tmp_path: Path) -> None:
    async with serving_three(tmp_path, secret=SECRET) as servers, connected(servers) as client:
        await let_pass(LEISURE_S)
        follower = next(server for server in servers if not server.frontend.is_serving)
        for connection in follower.frontend.connections:
            connection.close()
        await let_pass(RETRY_AFTER_S + LEISURE_S)
        assert standby_count(follower) == 1
        assert len(client.core._standby) == 2


async def test_token_removal_closes_standby_connections(tmp_path: Path) -> None:
    async with serving_three(tmp_path, secret=SECRET) as servers, connected(servers):
        await let_pass(LEISURE_S)
        assert sum(map(standby_count, servers)) == 2
        await asyncio.to_thread(Admin(leader_of(servers).config.listen, secret=SECRET).remove_token, "worker")
        await until(lambda: not sum(map(standby_count, servers)))


async def test_standby_connection_is_evicted_at_connection_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RawClient, "speaks_tls", True)
    async with serving(tmp_path, limits={"connections_max": 2}) as server:
        first, second = [await RawClient.connect(server) for _ in range(2)]
        for client in (first, second):
            assert (await client.hello("standby", {}))[2] == Code.OK
        await RawClient.with_session(server)  # evicts the first connection
        assert await first.receive() is None
        assert standby_count(server) == 1


async def test_standby_connection_stays_open_after_not_leader_response(tmp_path: Path) -> None:
    async with serving_three(tmp_path) as servers:
        follower = next(server for server in servers if not server.frontend.is_serving)
        client = await RawClient.connect(follower)
        assert (await client.hello("standby", {}))[2] == Code.OK
        for _ in range(2):
            assert (await client.hello("session", session_options()))[2] == Code.NOT_LEADER
        assert (await client.hello("session", {"session": -1}))[2] == Code.MALFORMED
        assert await client.receive() is None


async def test_standby_connection_upgrades_to_session_on_hello(tmp_path: Path) -> None:
    async with serving(tmp_path) as server:
        client = await RawClient.connect(server)
        assert (await client.hello("standby", {}))[2] == Code.OK
        await let_pass(100)  # longer than the usual hello timeout
        assert (await client.hello("session", session_options()))[2] == Code.OK
        assert standby_count(server) == 0
        assert (await client.ask([-1, "keep_alive"]))[:2] == [-1, Code.OK]


@pytest.mark.parametrize("message", [[1, 0, [1]], [MAGIC, PROTOCOL_VERSION, "standby"], "standby"])
async def test_standby_connection_is_closed_on_non_hello_message(tmp_path: Path, message: Any) -> None:
    async with serving(tmp_path) as server:
        client = await RawClient.connect(server)
        assert (await client.hello("standby", {}))[2] == Code.OK
        client.send(message)
        await client.rest()
        assert standby_count(server) == 0


async def test_reconnect_asks_remaining_standby_for_leader_first(tmp_path: Path) -> None:
    """Otherwise half of all clients would handshake with a replica that only redirects them."""
    async with serving_three(tmp_path, secret=SECRET) as servers, connected(servers) as client:
        await let_pass(LEISURE_S)
        for _ in range(4):
            client.core._standby._ready[0].connection.close()
            accepted = sum(server.metrics.connections_accepted for server in servers)
            client.core.disconnect("the test wants it")
            await until(lambda: client.state is ClientState.CONNECTED)
            assert sum(server.metrics.connections_accepted for server in servers) - accepted == 1
            await let_pass(LEISURE_S)


async def test_leaderless_discovery_reuses_one_handshake_per_replica(tmp_path: Path) -> None:
    """Otherwise the clients would overload a replica with handshakes while there is no leader."""
    async with serving_three(tmp_path, secret=SECRET) as servers, connected(servers) as client:
        leader = leader_of(servers)
        last, other = (server for server in servers if server is not leader)
        await let_pass(1)
        accepted = last.metrics.connections_accepted
        for server in (leader, other):
            await server.stop(graceful=False)
        await until(lambda: client.state is ClientState.LOST)
        assert last.metrics.connections_accepted <= accepted + 1


async def test_new_leader_notification_goes_only_to_opted_in_standby(tmp_path: Path) -> None:
    async with serving_three(tmp_path) as servers:
        leader, (follower, _) = await leader_and_followers(servers)
        new, old = [await RawClient.connect(follower) for _ in range(2)]
        first = (await new.hello("standby", {"notify": True}))[3]
        assert (first["leader"], first["members"]) == (leader.config.listen, 3)
        assert "term" not in (await old.hello("standby", {}))[3]
        await leader.stop(graceful=False)
        sequence, code, notice = await new.receive()
        await until(lambda: any(server.frontend.is_serving for server in servers))
        assert (sequence, code, notice["leader"]) == (0, Code.OK, leader_of(servers).config.listen)
        assert notice["term"] > first["term"]
        assert (await old.hello("standby", {}))[0] == MAGIC


def two_replicas(leader: Peer, follower: Peer, *, follower_term: int = 5) -> None:
    """Make two fake replicas the leader of term 5 and its follower."""
    both = {"replicas": [leader.address, follower.address], "members": 2}
    leader.hello = lambda number, options: welcome(server="leader", term=5, **both)
    follower.hello = lambda number, options: (
        refusal(Code.NOT_LEADER, leader.address)
        if "session" in options
        else welcome(0, server="follower", term=follower_term, **both)
    )


@unconnected()
async def test_leader_notification_switches_connection_only_for_higher_term(
    client: aio.Client, leader: Peer, follower: Peer
) -> None:
    two_replicas(leader, follower)
    await client.connect()
    await let_pass(1)
    for term in (0, 4, 5):
        follower.send([0, Code.OK, {"term": term, "leader": follower.address}])
    await let_pass(1)
    assert len(leader.connections) == 1
    follower.hello = lambda number, options: welcome(server="follower", term=6)
    notice = [0, Code.OK, {"term": 6, "leader": follower.address}]
    connections = len(follower.connections)
    follower.send(notice)
    await until(lambda: not leader.connections[0].open)
    await aio.Variable("x", client).set(1)
    assert [request.connection for request in follower.requests] == [connections]


@unconnected()
async def test_higher_term_from_other_cluster_causes_only_one_reconnect(
    client: aio.Client, leader: Peer, follower: Peer
) -> None:
    """A replica of the cluster that a restore has replaced can be in a higher term."""
    two_replicas(leader, follower, follower_term=99)
    await client.connect()
    await let_pass(3 * RENEW_AFTER_S)
    assert len(leader.connections) == 2


@unconnected()
async def test_leader_notification_is_not_mistaken_for_hello_response(
    client: aio.Client, leader: Peer, follower: Peer
) -> None:
    two_replicas(leader, follower)
    await client.connect()
    await let_pass(1)

    def notify_and_welcome(number: int, options: dict[str, Any]) -> list[Any]:
        follower.send([0, Code.OK, {"term": 6, "leader": follower.address}])
        return welcome(server="follower", term=6)

    follower.hello, connections = notify_and_welcome, len(follower.connections)
    leader.connections[0].transport.abort()
    await until(lambda: not leader.connections[0].open)
    await aio.Variable("x", client).set(1)
    assert follower.requests[-1].connection == connections


async def test_last_standby_connection_is_replaced_immediately(tmp_path: Path) -> None:
    async with serving_three(tmp_path, secret=SECRET) as servers, connected(servers):
        await let_pass(1)
        (watched,) = (server for server in servers if standby_count(server))
        await watched.stop(graceful=False)
        await let_pass(2)
        assert sum(map(standby_count, servers)) == 1


@unconnected()
async def test_leader_notification_ends_long_poll_on_old_leader(
    client: aio.Client, leader: Peer, follower: Peer
) -> None:
    two_replicas(leader, follower)
    await client.connect()
    await let_pass(1)
    standby = follower.connections[-1]
    follower.hello = lambda number, options: refusal(Code.BUSY)  # so the long poll goes to the leader
    poll = await client.subscribe(Changes(None, "config/", 0))
    await leader.until(lambda peer: bool(peer.follows))
    standby.send([0, Code.OK, {"term": 6, "leader": follower.address}])
    await let_pass(0.1)
    assert poll.result() is None
