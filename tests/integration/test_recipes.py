"""Elections and `Queue.join` on a real replica."""

import asyncio
import queue
from typing import Any

import pytest

import raftcoord
import raftcoord.aio
from raftcoord import CallTimeout, Client, Election
from raftcoord.local.local_cluster import LocalCluster
from tests.integration.both_apis import both_apis, done, play


def test_election_can_resign_inside_with_block(cluster: LocalCluster, client: Client) -> None:
    election, other = (Election("resigned", value, client) for value in ("a", "b"))
    for block in (election, election.hold(timeout=5)):
        with block:
            election.resign()
            assert other.acquire(timeout=5)
        assert election.leader() == "b"
        other.release()

    async def of_asyncio() -> None:
        async with raftcoord.aio.Client(cluster.address) as asynchronous:
            election = raftcoord.aio.Election("resigned", client=asynchronous)
            for block in (election, election.guard(timeout=5)):
                async with block:
                    await election.resign()

    asyncio.run(of_asyncio())


@both_apis
def test_queue_join_returns_only_after_all_claims_are_acked(cluster: LocalCluster, api: Any) -> None:
    async def scenario(client: Any) -> None:
        jobs = api.Queue(f"joined {api.__name__}", client=client)
        with pytest.raises(queue.Empty):
            await done(jobs.get_nowait())
        await done(jobs.join())
        await done(jobs.put(1))
        claim = jobs.claim()
        claim = await claim if hasattr(claim, "__await__") else claim
        with pytest.raises(CallTimeout, match="did not finish all its items"):
            await done(jobs.join(timeout=0))
        assert await done(jobs.qsize()) == 0 < await done(jobs.unfinished())
        await done(claim.ack())
        await done(jobs.join(timeout=60))
        assert await done(jobs.unfinished()) == 0
        await done(jobs.put(2))
        assert await done(jobs.get_nowait()) == 2

    play(cluster, api, scenario)
