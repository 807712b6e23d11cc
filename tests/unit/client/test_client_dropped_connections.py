"""Connections that a NAT or firewall drops without closing them, and slow links that look the same."""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftcoord import aio
from raftcoord.client.states import ClientState
from raftcoord.protocol.frames import encode_frame
from raftcoord.protocol.versions import THIS_RELEASE
from tests.support.autojump_loop import let_pass, until
from tests.support.fake_replica import Peer, connected, elapsed, nothing, ok, on_jumping_time, welcome
from tests.support.server_harness import (
    RawClient,
    free_address,
    leader_of,
    serving,
    serving_three,
    session_options,
)
from tests.support.tcp_relay import Firewall

RECOVERY_S = 10


@contextlib.asynccontextmanager
async def behind_firewall(
    directory: Path, ttl: str
) -> AsyncIterator[tuple[Firewall, aio.Client, aio.Client]]:
    """Yield a firewall that balances over three replicas, a client behind it, and a direct client."""
    address = free_address()
    async with serving_three(directory, [THIS_RELEASE] * 3, advertise=address) as servers:
        firewall = Firewall(itertools.cycle([server.config.listen for server in servers]).__next__)
        options = on_jumping_time({"timeout": 600, "set_as_default": False})
        async with firewall.listening(address), aio.Client(address, session_ttl=ttl, **options) as client:
            await until(lambda: len(client.core._standby) == 2)
            # Only now: its own standby connections go through the firewall too. They could take the turns of
            # the second follower in the round robin, and keep the other client from ever reaching it.
            async with aio.Client(leader_of(servers).config.listen, **options) as direct:
                yield firewall, client, direct


@pytest.mark.parametrize(("ttl", "size_bytes"), [("10s", 1), ("20s", 1), ("2m", 1), ("1h", 500_000)])
async def test_write_recovers_from_blackholed_connection_at_any_session_ttl(
    tmp_path: Path, ttl: str, size_bytes: int
) -> None:
    async with behind_firewall(tmp_path, ttl) as (firewall, client, direct):
        session, took = client.session_id, elapsed()
        firewall.drop_connections()
        await aio.Queue("q", client=client).put(bytes(size_bytes))
        assert took() < RECOVERY_S
        assert client.session_id == session
        assert await aio.Queue("q", client=direct).qsize() == 1


async def test_blocked_get_recovers_from_blackholed_connection(tmp_path: Path) -> None:
    async with behind_firewall(tmp_path, "1h") as (firewall, client, direct):
        getting = asyncio.create_task(aio.Queue("q", client=client).get())
        await let_pass(20)
        firewall.drop_connections()
        took = elapsed()
        await aio.Queue("q", client=direct).put("item")
        assert await getting == "item"
        assert took() < RECOVERY_S


async def test_slow_upload_is_not_mistaken_for_dead_connection(tmp_path: Path) -> None:
    async with behind_firewall(tmp_path, "10m") as (firewall, client, _):
        states: list[ClientState] = []
        client.add_listener(states.append)
        firewall.bytes_per_s, took = 4096, elapsed()
        await aio.Variable("x", client).set(bytes(100_000), timeout=60)
        assert took() > 2 * RECOVERY_S
        assert not states


@pytest.mark.parametrize("notify", [True, False])
async def test_server_acks_partial_request_only_if_slow_and_client_opted_in(
    tmp_path: Path, notify: bool
) -> None:
    async with serving(tmp_path) as server:
        client = await RawClient.connect(server)
        await client.hello("session", {**session_options(), "notify": notify})
        for pause_s, acks in (0.01, 0), (1, notify):
            frame = encode_frame([-1, "keep_alive"])
            for part in frame[:5], frame[5:7], frame[7:]:
                await let_pass(pause_s)
                client.send_bytes(part)
            assert [(await client.receive())[0] for _ in range(acks + 1)] == [*[0] * acks, -1]


def with_long_session() -> dict[str, object]:
    return {
        "hello": lambda number, options: welcome(ttl_ms=600_000),
        "timeout": 60,
    }


@connected(**with_long_session())
async def test_silent_connection_is_kept_until_replacement_connects(peer: Peer, client: aio.Client) -> None:
    states: list[ClientState] = []
    client.add_listener(states.append)
    peer.hello, peer.answers, peer.keep_alive = lambda number, options: None, nothing, False
    call = await peer.begun(aio.Variable("x", client).set(1))
    await let_pass(30)
    assert len(peer.connections) > 2
    peer.connections[0].send(*ok(peer.requests[0], 1), [-1, 0, None])
    await call
    await let_pass(10)
    connections = len(peer.connections)
    await let_pass(30)
    assert [each.open for each in peer.connections] == [True, *[False] * (connections - 1)]
    assert not states


@connected(**with_long_session())
async def test_slow_call_is_not_resent_while_keepalives_succeed(peer: Peer, client: aio.Client) -> None:
    await let_pass(60)
    assert peer.keep_alives == 0  # an idle client sends no probes
    peer.answers = nothing
    call = await peer.begun(aio.Variable("x", client).set(1))
    await let_pass(30)
    peer.send(*ok(peer.requests[0], 1))
    await call
    assert len(peer.connections) == len(peer.requests) == 1
