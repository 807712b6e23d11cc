"""The store limit of a replica that is the leader for the second time."""

import pytest
from msgspec.structs import replace

from raftcoord.objects.variable.operations import Set
from raftcoord.protocol.errors import Code
from raftcoord.runtime import Runtime
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import LoopClock, let_pass, until
from tests.support.server_harness import NAME, VALUE, RawClient, leader_and_followers

SMALL_BYTES, LARGE_BYTES = 30_000, 300_000


async def restart_with_limit(servers, server, store_bytes_max):
    await server.stop()
    config = replace(server.config, limits=replace(server.config.limits, store_bytes_max=store_bytes_max))
    servers[servers.index(server)] = again = ReplicaServer(config, Runtime(clock=LoopClock()))
    await again.start()
    await until(lambda: all(each._machine.store_limit == store_bytes_max for each in servers))
    return again


async def transfer(leader, successor):
    assert await leader._engine.transfer_leadership(successor.config.name)
    await until(lambda: successor.frontend.is_serving)


@pytest.mark.parametrize(
    ("old_bytes", "new_bytes", "code"),
    [(SMALL_BYTES, LARGE_BYTES, Code.OK), (LARGE_BYTES, SMALL_BYTES, Code.STORE_FULL)],
    ids=["raised", "lowered"],
)
async def test_returning_leader_keeps_the_changed_limit_of_a_down_voter(servers, old_bytes, new_bytes, code):
    first, (second, resized) = await leader_and_followers(servers)
    resized = await restart_with_limit(servers, resized, old_bytes)
    await transfer(first, second)
    resized = await restart_with_limit(servers, resized, new_bytes)
    client = await RawClient.with_session(second)
    assert (await client.ask([1, 0, Set(NAME, b"v" * 2 * SMALL_BYTES)]))[1] == Code.OK
    await resized.stop()
    await transfer(second, first)
    await let_pass(3)
    client = await RawClient.with_session(first, nonce=b"m" * 16)
    assert (await client.ask([1, 0, Set(b"x", VALUE)]))[1] == code
    assert first.status()["store_bytes_max"] == new_bytes
