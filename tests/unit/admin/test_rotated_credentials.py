"""What admin tools report, and what replicas record, while a token or the cluster secret is rotated."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from raftcoord import Admin, __version__, aio
from raftcoord.admin.summary import summarize
from raftcoord.client.token_source import TokenSource
from raftcoord.console.catch_up import catch_up_problems
from raftcoord.protocol.authentication import PROVE, WRONG_SECRET
from raftcoord.protocol.errors import AuthenticationFailed, NotConnected
from raftcoord.runtime import Runtime
from raftcoord.server.api.handshake import HelloHandler
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import LoopClock, until
from tests.support.fake_replica import on_jumping_time
from tests.support.server_harness import free_address, leader_and_followers, serving, serving_three

OLD, NEW = "the previous cluster secret", "the next cluster secret"


@contextlib.asynccontextmanager
async def rotating(
    directory: Path, before: tuple[str, str], after: tuple[str, str]
) -> AsyncIterator[list[ReplicaServer]]:
    """Yield the leader, a follower, and a follower that restarted with another `secret` and `secret_old`."""
    async with serving_three(directory, secret=before[0], secret_old=before[1]) as servers:
        leader, (follower, stopped) = await leader_and_followers(servers)
        await stopped.stop()
        config = msgspec.structs.replace(stopped.config, secret=after[0], secret_old=after[1])
        restarted = servers[servers.index(stopped)] = ReplicaServer(config, Runtime(clock=LoopClock()))
        await restarted.start()
        await until(lambda: restarted.status()["ready"])
        await asyncio.sleep(1)
        yield [leader, follower, restarted]


async def obstacles(admin: Admin) -> list[str]:
    """Return what `status --wait-caught-up` would wait for."""
    summary = summarize(await asyncio.to_thread(admin.statuses))
    return [problem.text for problem in catch_up_problems(summary, 1)]


def denials(server: ReplicaServer) -> int:
    return server.frontend._authorizer.audit.denials_total


@pytest.mark.parametrize(("before", "after"), [((OLD, ""), (NEW, OLD)), ((NEW, OLD), (NEW, ""))])
async def test_secrets_of_any_replica_reach_all_replicas_during_rotation(
    tmp_path: Path, before: tuple[str, str], after: tuple[str, str]
) -> None:
    async with rotating(tmp_path, before, after) as servers:
        for config in (server.config for server in servers):
            admin = Admin(config.listen, secret=config.secret, secret_old=config.secret_old)
            assert await obstacles(admin) == []
        assert not any(map(denials, servers))


@pytest.mark.parametrize(("secret_old", "is_used"), [("none", False), ("x" * 15, False), ("x" * 16, True)])
def test_guessable_old_secret_cannot_authenticate_server(secret_old: str, is_used: bool) -> None:
    credential = TokenSource.of_secret(NEW, secret_old).find()
    assert credential is not None
    assert bool(credential.old_keys) == is_used
    assert secret_old not in repr(credential)


async def test_secret_that_leader_rejects_is_not_reported_as_missing_leader(tmp_path: Path) -> None:
    async with rotating(tmp_path, (OLD, ""), (NEW, OLD)) as (leader, follower, restarted):
        admin = Admin(restarted.config.listen, secret=NEW)
        assert await obstacles(admin) == [
            f"Cannot check {leader.config.name} ({leader.config.listen}: {WRONG_SECRET})"
        ]
        await until(lambda: denials(leader) > 0)
        for server in (restarted, follower):
            with pytest.raises(AuthenticationFailed, match="`secret` does not match"):
                await asyncio.to_thread(Admin(server.config.listen, secret=NEW).tokens)


async def test_secret_that_follower_rejects_is_not_reported_as_lag(tmp_path: Path) -> None:
    async with rotating(tmp_path, (NEW, OLD), (NEW, "")) as (leader, _, restarted):
        assert await obstacles(Admin(leader.config.listen, secret=OLD)) == [
            f"Cannot check {restarted.config.name} ({restarted.config.listen}: {WRONG_SECRET})"
        ]


async def test_rejection_by_minority_of_addresses_is_reported_as_outage(tmp_path: Path) -> None:
    async with serving(tmp_path, secret=OLD) as other_cluster:
        admin = Admin([free_address(), other_cluster.config.listen], secret=NEW)
        with pytest.raises(NotConnected, match="no leader within"):
            await asyncio.to_thread(admin.ask_leader, "token_list", timeout=0.3)


async def test_leader_that_accepts_secret_outweighs_other_rejections(tmp_path: Path) -> None:
    foreign = free_address()  # the leader's advertised address leads to another cluster from here
    async with (
        serving(tmp_path / "own", secret=NEW, advertise=foreign) as own,
        serving(tmp_path / "a", secret=OLD, listen=foreign),
        serving(tmp_path / "b", secret=OLD) as other,
    ):
        admin = Admin([own.config.listen, foreign, other.config.listen], secret=NEW)
        assert await asyncio.to_thread(admin.ask_leader, "token_list") == []


async def test_rotated_token_is_counted_and_audited_but_sends_no_proof(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    hellos: list[Any] = []
    handle = HelloHandler.handle

    def record(self: HelloHandler, connection: Any, message: Any) -> None:
        hellos.append(message[2:])
        handle(self, connection, message)

    monkeypatch.setattr(HelloHandler, "handle", record)
    caplog.set_level(logging.INFO, "raftcoord.audit")
    async with serving(tmp_path, secret=OLD) as server:
        admin = Admin(server.config.listen, secret=OLD)
        token = await asyncio.to_thread(admin.add_token, "worker", write=["*"])
        await asyncio.to_thread(admin.rotate_token, "worker")
        hellos.clear()
        client = aio.Client(server.config.listen, set_as_default=False, **on_jumping_time({"token": token}))
        with pytest.raises(AuthenticationFailed, match="it was changed"):
            await client.connect()
        await client.close()
        await until(lambda: denials(server) == 1)
        with pytest.raises(AuthenticationFailed, match="it was changed"):
            await asyncio.to_thread(Admin(server.config.listen, token=token).tokens)
        await until(lambda: denials(server) == 2)
    assert [hello for hello in hellos if hello[0] != PROVE] == [["observer", {"release": __version__}]] * 2
    entries: list[Any] = [each.args for each in caplog.records if each.name == "raftcoord.audit"]
    assert [entry["token"] for entry in entries if entry["event"] == "refused"] == ["worker"] * 2


async def test_only_leader_counts_rotated_token_because_followers_may_lag(tmp_path: Path) -> None:
    async with serving_three(tmp_path, secret=OLD) as servers:
        leader, followers = await leader_and_followers(servers)
        addresses = [server.config.listen for server in servers]
        token = await asyncio.to_thread(Admin(addresses, secret=OLD).add_token, "ops", admin=True)
        await asyncio.to_thread(Admin(addresses, secret=OLD).rotate_token, "ops")
        await asyncio.sleep(1)
        with pytest.raises(AuthenticationFailed, match="it was changed"):
            await asyncio.to_thread(Admin(addresses, token=token).tokens)
        await until(lambda: denials(leader) > 0)
        assert not any(map(denials, followers))
