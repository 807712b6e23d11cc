"""What a waiting client sees while its leader sends a large message to the followers."""

import asyncio

import pytest

from raftcoord import ClientState, aio
from raftcoord.objects.variable.operations import Get
from raftcoord.raft.engine import RaftEngine
from raftcoord.raft.read_index import LeaderReadRounds
from tests.support.autojump_loop import let_pass, until
from tests.support.fake_replica import elapsed, on_jumping_time
from tests.support.server_harness import NAME, RawClient, serving, session_options


@pytest.mark.parametrize(("is_backed", "earliest_s", "latest_s"), [(True, 4.4, 6.3), (False, 1.8, 2.6)])
async def test_client_waits_only_as_long_as_the_followers_would(
    tmp_path, monkeypatch, is_backed, earliest_s, latest_s
):
    async with (
        serving(tmp_path, heartbeat_ms=75, election_timeout_ms=400) as server,
        aio.Client(server.config.listen, **on_jumping_time({"set_as_default": False})) as client,
    ):
        await let_pass(3)
        with monkeypatch.context() as patches:
            patches.setattr(RaftEngine, "is_sending_large_message", is_backed)
            patches.setattr(LeaderReadRounds, "start_round", lambda self: None)
            took, read = elapsed(), asyncio.ensure_future(aio.Variable("x", client).get(default=1))
            await until(lambda: client.state is not ClientState.CONNECTED)
            assert (client.state, earliest_s <= took() <= latest_s) == (ClientState.SUSPENDED, True)
        assert await read == 1


@pytest.mark.parametrize(("notify", "notices"), [(True, (3, 4, 5)), (False, (0,))])
async def test_notices_are_spaced_and_reach_only_clients_that_expect_them(
    tmp_path, monkeypatch, notify, notices
):
    async with serving(tmp_path, heartbeat_ms=75, election_timeout_ms=400) as server:
        idle, client = await RawClient.connect(server), await RawClient.connect(server)
        await idle.hello("session", session_options(b"i" * 16) | {"notify": notify})
        await client.hello("session", session_options() | {"notify": notify})
        with monkeypatch.context() as patches:
            patches.setattr(RaftEngine, "is_sending_large_message", True)
            patches.setattr(LeaderReadRounds, "start_round", lambda self: None)
            client.send([1, 0, Get(NAME, wait=False)])
            await let_pass(2)
        received = []
        while (message := await client.receive())[0] != 1:
            received.append(message)
        assert received in [[[0, 0, None]] * count for count in notices]
        assert (await idle.ask([1, 0, Get(NAME, wait=False)]))[0] == 1  # no notice came first
