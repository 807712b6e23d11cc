"""Membership changes through `Admin` and `raftcoord member`, with real in-process replicas."""

import asyncio
import gc
import json
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Admin
from raftcoord.admin.member_list import list_members
from raftcoord.admin.observer import ObserveError, RequestRefused
from raftcoord.aio import Client
from raftcoord.cli.app import run as run_command
from raftcoord.protocol.errors import Code, NotConnected, RequestImpossible
from raftcoord.runtime import Runtime
from raftcoord.server.ops.status import unready_reason
from raftcoord.server.replica import ReplicaServer
from raftcoord.server.startup_log import logger as startup_logger
from raftcoord.server.startup_log import report_startup_progress, weak_getter
from tests.support.autojump_loop import LoopClock, let_pass, until
from tests.support.server_harness import RawClient, free_address, leader_of, make_config

FAST = {"heartbeat_ms": 50, "election_timeout_ms": 300}


class Machines:
    """Replicas by host name."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.servers: dict[str, ReplicaServer] = {}

    async def __aenter__(self) -> Machines:
        return self

    async def __aexit__(self, *error: object) -> None:
        for server in self.servers.values():
            await server.stop(graceful=False)

    async def start(self, machine: str, name: str = "", **settings: Any) -> ReplicaServer:
        settings = {"name": name or machine, "peers": {name or machine: free_address()}, **FAST, **settings}
        server = self.servers[machine] = ReplicaServer(
            make_config(self._directory / machine, **settings), Runtime(clock=LoopClock())
        )
        await server.start()
        return server

    async def start_three(self) -> str:
        """Start a cluster of three replicas, and return the leader's name."""
        peers = {name: free_address() for name in ("r1", "r2", "r3")}
        for name in peers:
            await self.start(name, peers=peers)
        await until(lambda: any(server.frontend.is_serving for server in self.servers.values()))
        return leader_of([*self.servers.values()]).config.name

    def peer(self, machine: str) -> str:
        config = self.servers[machine].config
        return config.members[config.name]

    @property
    def address(self) -> str:
        return ",".join(server.config.listen for server in self.servers.values())


@pytest.fixture
def machines(tmp_path: Path) -> Machines:
    return Machines(tmp_path)


async def test_member_commands_add_list_replace_and_remove_replica(
    machines: Machines, capsys: pytest.CaptureFixture[str]
) -> None:
    async def command(machines: Machines, *arguments: str) -> tuple[int, str, str]:
        code = await asyncio.to_thread(run_command, ["--address", machines.address, "member", *arguments])
        output = capsys.readouterr()
        return code, output.out, output.err

    async def members(machines: Machines) -> dict[str, str]:
        _, text, _ = await command(machines, "list", "--json")
        return {each["id"]: each["standing"] for each in json.loads(text)}

    await machines.start("r1")
    await machines.start("r2", join=machines.peer("r1"))
    code, text, warning = await command(machines, "add", "r2", "--peer", machines.peer("r2"))
    assert (code, "r2 can now join" in text) == (0, True)
    assert f'\njoin = "{machines.peer("r1")},{machines.peer("r2")}"\n' in text
    assert "warning: with two voters" in warning
    newcomer = machines.servers["r2"].engine_status().id
    await until(lambda: machines.servers["r2"].engine_status().standing == "voter")
    assert await members(machines) == {"r1": "voter", newcomer: "voter"}
    _, table, _ = await command(machines, "list")
    assert "r1" in table
    assert "voter, leader" in table
    assert f"r2 ({newcomer})" in table
    code, _, _ = await command(machines, "add", "r3", "--learner", "--peer", "127.0.0.1:1")
    assert (code, (await members(machines))[""]) == (0, "expected")
    assert (await command(machines, "remove", "r3"))[0] == 0
    code, _, error = await command(machines, "remove", "r9")
    assert (code, "there is no member 'r9'" in error) == (1, True)
    await machines.start("new", "r2", join=machines.peer("r1"))
    assert (await command(machines, "replace", "r2", "--peer", machines.peer("new")))[0] == 0
    await until(lambda: machines.servers["r2"].fatal_error is not None)
    await until(lambda: machines.servers["new"].engine_status().standing == "voter")
    assert (await command(machines, "move", "r2", "--peer", machines.peer("new")))[0] == 0
    assert list((await members(machines)).values()) == ["voter", "voter"]


async def test_admin_removes_current_leader_and_warns_about_two_voters(machines: Machines) -> None:
    leader, admin = await machines.start_three(), Admin(machines.address)
    assert await asyncio.to_thread(admin.remove_member, leader) == [
        "two voters remain: the cluster stops if either of them fails"
    ]
    assert len(await asyncio.to_thread(admin.members)) == 2
    with pytest.raises(RequestImpossible, match="there is no member"):
        await asyncio.to_thread(admin.replace_member, "r9", "127.0.0.1:1")
    with pytest.raises(ValueError, match="'r 4' is not a valid name: use 1 to 64 letters"):
        await asyncio.to_thread(admin.add_member, "r 4", "127.0.0.1:1")


async def test_client_discovers_members_added_after_connecting(machines: Machines) -> None:
    await machines.start("r1")
    admin = Admin(machines.address)
    client = Client(machines.servers["r1"].config.listen, session_ttl="1s")
    await client.connect()
    await machines.start("r2", join=machines.peer("r1"))
    await asyncio.to_thread(admin.add_member, "r2", machines.peer("r2"))
    await until(lambda: machines.servers["r2"].engine_status().standing == "voter")
    await until(lambda: machines.servers["r2"].config.listen in client.core._replicas.all)
    await asyncio.to_thread(admin.remove_member, "r1")
    await machines.servers.pop("r1").stop(graceful=False)
    await client.connect(20)
    await client.close()


def test_member_list_raises_not_connected_without_reachable_replica() -> None:
    with pytest.raises(NotConnected, match="refused"):
        list_members({"h:1": ObserveError("h:1: refused")})


async def test_member_list_works_through_follower(machines: Machines) -> None:
    leader, servers = await machines.start_three(), machines.servers
    await until(lambda: all(server.engine_status().leader == leader for server in servers.values()))
    clients = {name: server.config.listen for name, server in servers.items()}
    for name, address in clients.items():
        assert (await asyncio.to_thread(Admin(address).statuses)).keys() == set(clients.values())
        members = await asyncio.to_thread(Admin(address).members)
        assert {member["name"]: member["client_address"] for member in members} == clients
        assert [member["name"] for member in members if member["is_leader"]] == [leader], name


@pytest.fixture
def startup_messages(caplog: pytest.LogCaptureFixture) -> Iterator[list[str]]:
    """Yield the messages of the startup log, in the wording of `/readyz`."""
    texts: list[str] = []

    def collect(record: logging.LogRecord) -> bool:
        assert isinstance(record.args, tuple)
        prefix = "waiting for " if record.getMessage().startswith("waiting_for ") else ""
        texts.append(f"{prefix}{record.args[0]}")
        return True

    caplog.set_level(logging.INFO, startup_logger.name)
    startup_logger.addFilter(collect)
    yield texts
    startup_logger.removeFilter(collect)


async def test_startup_log_reports_missing_peers_until_quorum_connects(
    machines: Machines, startup_messages: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    peers = {name: free_address() for name in ("r1", "r2")}
    first = await machines.start("r1", peers=peers)
    reporting = asyncio.create_task(report_startup_progress(weak_getter(first, ReplicaServer.engine_status)))
    await until(lambda: len(startup_messages) > 1)
    assert startup_messages[0].startswith(f"waiting for r2 ({peers['r2']}): ")
    assert "Connect" in startup_messages[0]
    code = await asyncio.to_thread(run_command, ["--address", machines.address, "status"])
    assert (code, f"r1 is waiting for r2 ({peers['r2']}): " in capsys.readouterr().out) == (1, True)
    second = await machines.start("r2", peers=peers)
    await until(lambda: startup_messages[-1].startswith("bootstrapped a new, empty cluster: r1, r2. If "))
    await until(lambda: first.engine_status().leader)
    await second.stop(graceful=False)
    await until(lambda: startup_messages[-1].startswith("waiting for a quorum of voters; r2: "))
    reason = unready_reason(first.engine_status())
    assert reason.startswith("waiting for a quorum of voters; r2: ")
    _, *refusal = await (await RawClient.observer(first)).ask([-1, "verify"])
    assert str(RequestRefused(*refusal)) == "it does not know of a leader"
    await machines.start("r2", peers=peers, listen=second.config.listen)
    await until(lambda: startup_messages[-1] == "connected to a quorum")
    reporting.cancel()


async def test_startup_log_reports_objection_period_and_new_cluster(
    machines: Machines, startup_messages: list[str]
) -> None:
    first = await machines.start("r1", found=False)
    reporting = asyncio.create_task(report_startup_progress(weak_getter(first, ReplicaServer.engine_status)))
    await until(lambda: bool(startup_messages))
    assert unready_reason(first.engine_status()) == startup_messages[0]
    await until(lambda: len(startup_messages) > 1)
    assert startup_messages == [
        "waiting for members of an existing cluster; bootstrapping a new cluster in 1 s if none objects",
        "bootstrapped a new, empty cluster: r1. If these replicas had data before, stop them and "
        "restore their data directories",
    ]
    reporting.cancel()


async def test_startup_progress_reporter_does_not_keep_replica_alive(machines: Machines) -> None:
    await machines.start("r1")
    status = weak_getter(machines.servers["r1"], ReplicaServer.engine_status)
    assert status() is not None
    reporting = asyncio.create_task(report_startup_progress(status))
    await let_pass(20)
    await machines.servers["r1"].stop(graceful=False)
    machines.servers.clear()
    gc.collect()
    assert status() is None
    await reporting


async def test_member_requests_reject_malformed_peer_address(server: ReplicaServer) -> None:
    operator, before = await RawClient.observer(server), server.engine_status()
    for address in ("nowhere", ":1", "a:0", "a:65536", "a b:1", "a:1,b:1", "[::1", "::1:1"):
        for request in (
            ["member_add", "r2", address, False],
            ["member_replace", "r1", address],
            ["member_move", "r1", address],
        ):
            _, code, text = await operator.ask([-1, *request, "order"])
            assert (code, "expected" in text) == (Code.MALFORMED, True), request
    after = server.engine_status()
    assert (after.address, after.expected) == (before.address, ())
    assert (await operator.ask([-1, "member_add", "r2", "a:1", False, "order"]))[1] == Code.OK
