"""A replica does its periodic work whether or not its own term as leader is starting."""

import asyncio

from raftcoord.protocol.errors import Code
from tests.support.autojump_loop import let_pass, until
from tests.support.server_harness import RawClient, leader_and_followers, leader_of


async def test_every_replica_announces_the_new_leader_to_standby_connections(servers):
    leader, followers = await leader_and_followers(servers)
    await let_pass(1)  # until the first leader has been announced
    clients = [await RawClient.connect(server) for server in followers]
    for client in clients:
        assert (await client.hello("standby", {"notify": True}))[2] == Code.OK
    await leader.stop(graceful=False)
    await until(lambda: any(server.frontend.is_serving for server in followers))
    for client in clients:
        notice = await asyncio.wait_for(client.receive(), 5)
        assert notice[2]["leader"] == leader_of(followers).config.listen


async def test_leader_keeps_sampling_the_clocks_of_its_peers(servers):
    leader, followers = await leader_and_followers(servers)
    await let_pass(10)
    samples = dict(leader.frontend._agreed_clock._samples)
    await let_pass(10)
    assert len(samples) == len(followers)
    assert all(leader.frontend._agreed_clock._samples[peer] != sample for peer, sample in samples.items())
