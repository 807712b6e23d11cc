"""A three-replica cluster as clients see it: followers, leadership transfer, shutdown and fatal errors."""

import asyncio
import errno
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from raftcoord import Admin
from raftcoord.admin.summary import summarize
from raftcoord.cli.commands.status import _print_summary
from raftcoord.machine import MachineError
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code
from raftcoord.protocol.values import pack_name
from raftcoord.raft.applier import Applier
from raftcoord.raft.leadership import TRANSFEREE_WAIT_S
from raftcoord.runtime import RealDisk, Runtime
from raftcoord.runtime.disk import RealFile
from raftcoord.server.replica import ReplicaServer
from raftcoord.storage.errors import FatalError
from tests.support.autojump_loop import LoopClock, let_pass, until
from tests.support.server_harness import (
    NAME,
    VALUE,
    RawClient,
    leader_and_followers,
    leader_of,
    serving_three,
    session_options,
)

QUEUE = pack_name("a queue")


async def test_follower_redirects_session_to_leader_and_serves_observer(servers: list[ReplicaServer]) -> None:
    leader, followers = await leader_and_followers(servers)
    for server in followers:
        client = await RawClient.connect(server)
        answer = await client.hello("session", session_options())
        assert answer[2:] == [Code.NOT_LEADER, leader.config.listen]
        observer = await RawClient.observer(server)
        status = (await observer.ask([-1, "status"]))[2]
        assert (status["role"], status["leader"]) == ("follower", leader.config.name)
        assert (await observer.ask([-2, "transfer", None]))[:2] == [-2, Code.NOT_LEADER]


async def test_session_and_waits_survive_leadership_transfer(servers: list[ReplicaServer]) -> None:
    leader, followers = await leader_and_followers(servers)
    client = await RawClient.with_session(leader)
    request = [1, 0, queue.Get(QUEUE, 1)]
    assert await client.ask(request) == [1, Code.WAITING, None]
    observer = await RawClient.observer(leader)
    assert await observer.ask([-1, "transfer", None]) == [-1, Code.OK, True]
    assert (await client.rest())[-1][:2] == [0, Code.NOT_LEADER]
    await until(lambda: any(server.frontend.is_serving for server in followers))
    successor = leader_of(followers)
    moved = await RawClient.with_session(successor, session=client.session)
    assert await moved.ask(request) == [1, Code.WAITING, None]
    moved.send([2, 0, queue.Put(QUEUE, [VALUE], wait=False)])
    answers = [await moved.receive(), await moved.receive()]
    assert sorted(answers, key=lambda answer: int(answer[0]))[0] == [1, Code.OK, [VALUE]]


async def test_graceful_leader_shutdown_redirects_clients_to_successor(servers: list[ReplicaServer]) -> None:
    leader, others = await leader_and_followers(servers)
    client = await RawClient.with_session(leader)
    assert (await client.ask([1, 0, variable.Set(NAME, VALUE)]))[1] == Code.OK
    await leader.stop()
    messages = await client.rest()
    assert messages[-1][:2] == [0, Code.NOT_LEADER]
    await until(lambda: any(server.frontend.is_serving for server in others))
    successor = leader_of(others)
    assert messages[-1][2] in (successor.config.listen, None)
    moved = await RawClient.with_session(successor, session=client.session)
    assert (await moved.ask([2, 1, variable.Get(NAME, wait=False)]))[2][0] == VALUE


async def test_leader_without_quorum_acknowledges_no_request(servers: list[ReplicaServer]) -> None:
    leader = leader_of(servers)
    client = await RawClient.with_session(leader, ttl_ms=60_000)
    await client.ask([1, 0, variable.Set(NAME, VALUE)])
    for server in servers:
        if server is not leader:
            await server.stop(graceful=False)
    client.send([2, 1, variable.Set(NAME, b"\xa1x")])
    client.send([3, 1, variable.Get(NAME, wait=False)])
    client.send([-1, "keep_alive"])
    late = await RawClient.connect(leader)
    answer = await late.hello("session", session_options(session=client.session))
    assert answer[2] == Code.NOT_LEADER
    messages = await client.rest()
    assert [message[:2] for message in messages] == [[0, Code.NOT_LEADER]]


async def test_malformed_log_entry_stops_replica_and_disconnects_clients(server: ReplicaServer) -> None:
    client = await RawClient.with_session(server)
    server._engine.propose([b"this is no batch"], None)
    server.frontend.turns.request_turn()
    error = await server.wait_fatal()
    assert isinstance(error.__cause__ or error, MachineError) or "apply" in str(error)
    assert await client.rest() == [[0, Code.NOT_LEADER, None]]
    await let_pass(1)
    assert not server.frontend.is_serving


async def test_failed_on_demand_snapshot_stops_replica(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(disk: RealDisk, path: str, *, create: bool = False) -> RealFile:
        raise OSError(errno.EIO, "the disk is broken")

    client, observer = await RawClient.with_session(server), await RawClient.observer(server)
    monkeypatch.setattr(RealDisk, "open", refuse)
    _, code, text = await observer.ask([-1, "snapshot"])
    assert (code, "the disk is broken" in text) == (Code.SHUTTING_DOWN, True)
    assert "the disk is broken" in str(await asyncio.wait_for(server.wait_fatal(), 5))
    assert await client.rest() == [[0, Code.NOT_LEADER, None]]


async def write(client: RawClient, sequence: int) -> None:
    assert (await client.ask([sequence, 0, variable.Set(b"name", b"\x01")]))[1] == Code.OK


@pytest.mark.parametrize("others_run", [True, False])
async def test_leadership_transfer_skips_or_awaits_follower_still_applying_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, others_run: bool
) -> None:
    held: set[object] = set()  # the state machines that apply no entries
    apply_slice = Applier.apply_slice

    def apply_unless_held(self: Applier) -> list[tuple[Any, object]]:
        return [] if self._state_machine in held else apply_slice(self)

    monkeypatch.setattr(Applier, "apply_slice", apply_unless_held)
    async with serving_three(tmp_path, heartbeat_ms=50, election_timeout_ms=300) as servers:
        leader = leader_of(servers)
        client = await RawClient.with_session(leader)
        await write(client, 1)
        other, slow = sorted(
            (server for server in servers if server is not leader), key=lambda server: server.config.name
        )
        await slow.stop(graceful=False)
        restarted = ReplicaServer(slow.config, Runtime(clock=LoopClock()))
        held.add(restarted._machine)
        servers[servers.index(slow)] = restarted
        await restarted.start()

        def has_whole_log() -> bool:
            status = leader.engine_status()
            [peer] = [peer for peer in status.peers if peer.name == slow.config.name]
            return peer.connected and peer.match_index == status.last_index

        await until(has_whole_log)
        if not others_run:
            await other.stop(graceful=False)
        moving = asyncio.create_task((await RawClient.observer(leader)).ask([-1, "transfer", None]))
        if not others_run:
            await let_pass(0.2)
            await write(client, 2)  # clients are served meanwhile
            held.clear()
        assert (await moving)[1:] == [Code.OK, True]
        successor = other if others_run else restarted
        await let_pass(0.3)
        assert successor.frontend.is_serving


async def test_leadership_transfer_gives_up_when_all_followers_stay_behind(tmp_path: Path) -> None:
    async with serving_three(tmp_path, heartbeat_ms=50, election_timeout_ms=300) as servers:
        leader = leader_of(servers)
        others = [server for server in servers if server is not leader]
        for server in others:
            server.frontend.reports.update(behind=True)
            server.frontend.monitor.poll = lambda: False
        ids = {server.engine_status().id for server in others}
        await until(lambda: all(leader.frontend.reports.all()[each].behind for each in ids))
        began = asyncio.get_running_loop().time()
        operator = await RawClient.observer(leader)
        assert (await operator.ask([-1, "transfer", None]))[1:] == [Code.OK, False]
        assert TRANSFEREE_WAIT_S <= asyncio.get_running_loop().time() - began < TRANSFEREE_WAIT_S + 1
        assert leader.frontend.is_serving


async def test_member_status_attributes_failure_to_failed_replica(servers: list[ReplicaServer]) -> None:
    leader = leader_of(servers)
    name = leader.config.name
    leader._engine.fail(FatalError("its disk is broken"))
    others = [server for server in servers if server is not leader]
    await until(lambda: any(server.frontend.is_serving for server in others))
    for peer in leader.status()["peers"]:
        assert peer["problem"] == f"{name} has failed"
    alone = await asyncio.to_thread(Admin(leader.config.listen).members)
    assert [each["name"] for each in alone if not each["connected"]] == [name]
    for server in others:
        await server.stop(graceful=False)
    alone = await asyncio.to_thread(Admin(leader.config.listen).members)
    problems = {each["name"]: each["problem"] for each in alone}
    assert problems.pop(name) == "its disk is broken"
    assert set(problems.values()) == {f"{name} has failed"}


async def test_status_shows_ids_for_two_replicas_with_same_name(
    servers: list[ReplicaServer], capsys: pytest.CaptureFixture[str]
) -> None:
    status = servers[0].engine_status()
    twin = replace(status.peers[1], id="r3~1f09c2ab")
    found = replace(status, peers=(*status.peers, twin)).members()
    assert found == {"r1": "r1", "r2": "r2", "r3": "r3", "r3~1f09c2ab": "r3~1f09c2ab"}
    third = servers[2].status()
    _print_summary(summarize({"a:1": third, "b:1": {**third, "id": "r3~1f09c2ab"}}))
    names = [line.split()[0] for line in capsys.readouterr().out.splitlines()[1:3]]
    assert names == ["r3", "r3~1f09c2ab"]
