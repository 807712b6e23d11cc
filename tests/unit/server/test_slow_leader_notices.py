"""What a waiting client sees while its leader sends a large message to the followers."""

from __future__ import annotations

import asyncio

import pytest

from raftcoord import ClientState, aio
from raftcoord.raft.engine import RaftEngine
from raftcoord.raft.read_index import LeaderReadRounds
from tests.support.autojump_loop import let_pass, until
from tests.support.fake_replica import elapsed, on_jumping_time
from tests.support.server_harness import serving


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
