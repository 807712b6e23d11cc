"""Clients and admin requests that reach all replicas through one TCP load balancer."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from raftcoord import Admin, aio
from raftcoord.admin.summary import summarize_all
from raftcoord.client.net.standby import PAUSE_S
from raftcoord.server.net.connection import ConnectionState
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import let_pass, until
from tests.support.fake_replica import on_jumping_time
from tests.support.server_harness import free_address, leader_and_followers, serving_three
from tests.support.tcp_relay import Balancer

pytestmark = pytest.mark.slow

SECRET = "a secret of the replicas"
with_and_without_token = pytest.mark.parametrize("has_token", [True, False], ids=["token", "no token"])


@dataclass
class Site:
    """Three replicas behind a load balancer at `address`."""

    address: str
    balancer: Balancer
    leader: ReplicaServer
    followers: list[ReplicaServer]

    def rotate(self, *servers: ReplicaServer) -> None:
        """Pass connections to these replicas in turn."""
        self.balancer.choose = itertools.cycle([server.config.listen for server in servers]).__next__

    async def client(self, *, has_token: bool) -> aio.Client:
        admin = Admin(self.leader.config.listen, secret=SECRET)
        token = await asyncio.to_thread(admin.add_token, "worker", write=["*"]) if has_token else None
        await let_pass(2)  # until the followers know the token
        return aio.Client(self.address, token=token, set_as_default=False, **on_jumping_time({"timeout": 60}))


@asynccontextmanager
async def balanced(directory: Path, *, is_advertised: bool = True) -> AsyncIterator[Site]:
    """Yield a site whose load balancer chooses the leader last."""
    address = free_address()
    async with (
        serving_three(
            directory, secret=SECRET, advertise=address if is_advertised else free_address()
        ) as servers,
        Balancer(str).listening(address) as balancer,
    ):
        site = Site(address, balancer, *await leader_and_followers(servers))
        site.rotate(*site.followers, site.leader)
        yield site


def states(server: ReplicaServer) -> list[ConnectionState]:
    return [connection.state for connection in server.frontend.connections]


@with_and_without_token
@pytest.mark.parametrize("is_advertised", [True, False], ids=["advertised", "unreachable hint"])
async def test_client_reconnects_through_load_balancer_until_it_reaches_leader(
    tmp_path: Path, has_token: bool, is_advertised: bool
) -> None:
    async with (
        balanced(tmp_path, is_advertised=is_advertised) as site,
        await site.client(has_token=has_token),
    ):
        assert site.balancer.chosen == [each.config.listen for each in (*site.followers, site.leader)]


@with_and_without_token
async def test_client_behind_load_balancer_keeps_one_standby_per_follower(
    tmp_path: Path, has_token: bool
) -> None:
    async with balanced(tmp_path) as site:
        one, other = site.followers
        site.rotate(one, one, site.leader, one, site.leader, other)
        async with await site.client(has_token=has_token) as client:
            await let_pass(10 * PAUSE_S)
            assert states(one) == states(other) == [ConnectionState.STANDBY]
            assert states(site.leader) == [ConnectionState.SESSION]
            connections, session = len(site.balancer.chosen), client.session_id
            await let_pass(10 * PAUSE_S)
            await site.leader.stop(graceful=False)
            await aio.Variable("x", client).set(1)
            assert (len(site.balancer.chosen), client.session_id) == (connections, session)


async def test_standby_search_backs_off_if_load_balancer_only_reaches_leader(tmp_path: Path) -> None:
    async with balanced(tmp_path) as site:
        site.rotate(site.leader)
        async with await site.client(has_token=True):
            await let_pass(200)
            connections = len(site.balancer.chosen)
            await let_pass(200)
            assert len(site.balancer.chosen) <= connections + 1 <= 15


async def test_client_behind_load_balancer_leaves_follower_without_leader_hint(tmp_path: Path) -> None:
    async with balanced(tmp_path) as site:
        stranded = site.followers[0]
        stranded._engine.leader_hint = lambda: None  # type: ignore[method-assign]
        site.rotate(stranded, stranded, site.leader)
        async with await site.client(has_token=True):
            assert len(site.balancer.chosen) == 3


@with_and_without_token
async def test_watch_behind_load_balancer_survives_replica_failure(tmp_path: Path, has_token: bool) -> None:
    async with balanced(tmp_path) as site, await site.client(has_token=has_token) as client:
        servers = [site.leader, *site.followers]
        variable, changes = aio.Variable("config/x", client), client.watch("config/")
        await variable.set(1)
        assert (await anext(changes)).value == 1
        waiting = asyncio.ensure_future(anext(changes))
        await until(lambda: any(ConnectionState.OBSERVER in states(server) for server in servers))
        await next(each for each in servers if ConnectionState.OBSERVER in states(each)).stop(graceful=False)
        await variable.set(2)
        assert (await waiting).value == 2


@pytest.mark.parametrize("is_advertised", [True, False], ids=["advertised", "unreachable hint"])
async def test_admin_requests_reach_every_replica_through_load_balancer(
    tmp_path: Path, is_advertised: bool
) -> None:
    async with balanced(tmp_path, is_advertised=is_advertised) as site:
        admin = Admin(site.address, secret=SECRET)
        labels = {name: f"{name}@{site.address}" for name in ("r1", "r2", "r3")}
        statuses = await asyncio.to_thread(admin.statuses)
        assert {row["name"]: row["address"] for row in summarize_all(statuses)["replicas"]} == labels
        responses = await asyncio.to_thread(admin.ask_each, "status")
        assert {status["name"]: label for label, status in responses.items()} == labels


async def test_admin_request_reaches_leader_through_round_robin_balancer(tmp_path: Path) -> None:
    """With two replicas in turn, every scan would reach the leader, and every request the follower."""
    async with balanced(tmp_path) as site:
        site.rotate(site.leader, site.followers[0])
        assert await asyncio.to_thread(Admin(site.address, secret=SECRET).tokens) == []


async def test_status_through_load_balancer_names_unreachable_replica(tmp_path: Path) -> None:
    async with balanced(tmp_path) as site:
        down, follower = site.followers
        await down.stop(graceful=False)
        site.rotate(follower, site.leader)
        await let_pass(1)
        rows = summarize_all(await asyncio.to_thread(Admin(site.address, secret=SECRET).statuses))["replicas"]
        assert sorted((row["name"], row["reachable"]) for row in rows) == [
            (name, name != down.config.name) for name in ("r1", "r2", "r3")
        ]
