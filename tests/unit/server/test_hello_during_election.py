"""Responses to clients that connect during a leader election."""

import asyncio
from unittest import mock

from raftcoord.protocol.errors import Code
from raftcoord.raft.elections import Elections
from raftcoord.server.api.handshake import HELLO_HOLD_S
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import jumping_loop, until
from tests.support.server_harness import RawClient, leader_and_followers, leader_of, session_options


async def test_hello_during_election_is_held_until_leader_is_known(servers: list[ReplicaServer]) -> None:
    leader, followers = await leader_and_followers(servers)
    await RawClient.with_session(leader)  # the cluster is no longer new
    clients = [await RawClient.connect(server) for server in followers]
    # The election takes microseconds of virtual time, so delay it until both hellos have arrived.
    with mock.patch.object(Elections, "may_campaign", return_value=False):
        await leader.stop(graceful=False)
        await until(lambda: all(server._engine.expects_leader for server in followers))
        asking = asyncio.gather(*(client.hello("session", session_options()) for client in clients))
        await until(lambda: all(server.frontend._hello._held for server in followers))
    answers = await asking
    successor = leader_of(followers)
    for server, answer in zip(followers, answers, strict=True):
        if server is successor:
            assert answer[2] == Code.OK
        else:
            assert answer[2:] == [Code.NOT_LEADER, successor.config.listen]


async def test_held_hello_times_out_with_not_leader_without_quorum(servers: list[ReplicaServer]) -> None:
    leader, (last, other) = await leader_and_followers(servers)
    client, gone = await RawClient.connect(last), await RawClient.connect(last)
    await other.stop(graceful=False)
    await leader.stop(graceful=False)
    await until(lambda: last._engine.expects_leader)
    gone.send(["raftcoord", 2, "session", session_options()])
    began = jumping_loop().time()
    asking = asyncio.ensure_future(client.hello("session", session_options()))
    await gone.close()
    assert (await asking)[2:] == [Code.NOT_LEADER, None]
    assert HELLO_HOLD_S / 2 < jumping_loop().time() - began < 2 * HELLO_HOLD_S
    later = await RawClient.connect(last)
    await until(lambda: not last._engine.expects_leader)
    began = jumping_loop().time()
    assert (await later.hello("session", session_options()))[2:] == [Code.NOT_LEADER, None]
    assert jumping_loop().time() - began < HELLO_HOLD_S / 2
