"""Serving backups: their contents, the limit on concurrent backups, and that no file is left open."""

import asyncio
import contextlib
import os
import sys
from pathlib import Path
from typing import Any

import psutil

from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code
from raftcoord.runtime import ReadOnlyDisk
from raftcoord.server.admin.backup import (
    BACKUPS_MAX,
    IDLE_TIMEOUT_S,
    PIECE_BYTES,
    PREEMPT_AFTER_S,
)
from raftcoord.server.replica import ReplicaServer
from raftcoord.storage.snapshot.file_format import read_chunks
from tests.support.autojump_loop import let_pass, until
from tests.support.server_harness import NAME, VALUE, RawClient, serving

KEY = b"k" * 16


def key(number: int) -> bytes:
    return number.to_bytes(16, "big")


async def begin(client: RawClient, name: bytes = KEY) -> dict[str, Any]:
    """Start a backup, and wait until its snapshot is ready."""
    while True:
        _, code, payload = await client.ask([-1, "backup_begin", name])
        assert code == Code.OK, payload
        if payload is not None:
            return dict(payload)


async def fetch(client: RawClient, name: bytes = KEY) -> bytes:
    """Download the whole file of a started backup."""
    data = b""
    while True:
        _, code, piece = await client.ask([-2, "backup_read", name, len(data)])
        assert code == Code.OK, piece
        if not piece:
            return data
        data += piece


def restored(data: bytes, directory: Path) -> Machine:
    path = directory / "fetched.snap"
    path.write_bytes(data)
    machine = Machine(KINDS)
    with contextlib.closing(ReadOnlyDisk().open(str(path))) as file:
        machine.restore(read_chunks(file))
    return machine


def is_at_rest(server: ReplicaServer) -> bool:
    """Whether no backup is in progress, and this process has no snapshot open."""
    if sys.platform == "linux":  # where psutil omits deleted files
        paths = [os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()]
    else:
        paths = [file.path for file in psutil.Process().open_files()]
    return "<Control" not in repr(server.at_work()) and not any(".snap" in path for path in paths)


async def test_backup_contains_all_writes_acknowledged_before_start(tmp_path: Path) -> None:
    async with serving(tmp_path) as server:
        writer, operator = await RawClient.with_session(server), await RawClient.observer(server)
        for sequence in range(1, 30):
            await writer.ask([sequence, 0, variable.Set(b"%d" % sequence, b"\x01" * 20_000)])
            if sequence % 10 == 0:
                acknowledged = (await begin(operator, key(sequence)))["index"]
                assert acknowledged >= server.engine_status().commit_index - 1
                await operator.ask([-2, "backup_end", key(sequence)])
        info = await begin(operator)
        await writer.ask([30, 0, variable.Set(NAME, VALUE)])  # too late for the backup
        await writer.ask([31, 0, variable.Set(b"1", VALUE)])
        await operator.ask([-1, "snapshot"])  # replaces the snapshot file on disk
        data = await fetch(operator)
        assert len(data) == info["size_bytes"] > 2 * PIECE_BYTES
        machine = restored(data, tmp_path)
        assert machine.counts()["variables"] == 29
        answer = machine.query(variable.Get(b"1", wait=False))
        assert answer[1][0] == b"\x01" * 20_000


async def test_backup_file_is_closed_on_end_or_idle_timeout(server: ReplicaServer) -> None:
    operator = await RawClient.observer(server)
    assert (await operator.ask([-1, "backup_read", KEY, 0]))[1] == Code.REFUSED
    await begin(operator)
    assert not is_at_rest(server)
    assert (await operator.ask([-1, "backup_end", KEY]))[1:] == [Code.OK, None]
    assert (await operator.ask([-1, "backup_end", KEY]))[1:] == [Code.OK, None]
    await until(lambda: is_at_rest(server))
    _, code, text = await operator.ask([-1, "backup_read", KEY, 0])
    assert (code, text) == (Code.REFUSED, "this replica has closed the backup: start the backup again")
    await begin(operator)
    for _ in range(3):  # reading keeps it open
        await let_pass(0.9 * IDLE_TIMEOUT_S)
        assert (await operator.ask([-1, "backup_read", KEY, 0]))[1] == Code.OK
    await let_pass(1.1 * IDLE_TIMEOUT_S)
    assert is_at_rest(server)


async def test_concurrent_backup_count_is_limited(server: ReplicaServer) -> None:
    operator = await RawClient.observer(server)
    for number in range(BACKUPS_MAX):
        await begin(operator, key(number))
        await begin(operator, key(number))  # a retry joins the first request
    _, code, text = await operator.ask([-1, "backup_begin", KEY])
    assert (code, text) == (
        Code.REFUSED,
        "another backup is being downloaded from this replica: retry when it has finished, "
        "or 10 s after it was abandoned",
    )
    await operator.ask([-1, "backup_end", key(0)])
    await begin(operator)


async def test_idle_backup_is_preempted_by_new_backup(
    server: ReplicaServer,
) -> None:
    operator = await RawClient.observer(server)
    for number in range(BACKUPS_MAX):
        await begin(operator, key(number))
    for _ in range(3):  # a backup is not preempted while it is being read
        await let_pass(0.9 * PREEMPT_AFTER_S)
        assert (await operator.ask([-1, "backup_begin", KEY]))[1] == Code.REFUSED
        for number in range(BACKUPS_MAX):
            assert (await operator.ask([-1, "backup_read", key(number), 0]))[1] == Code.OK
    await let_pass(1.1 * PREEMPT_AFTER_S)
    await begin(operator)
    assert (await operator.ask([-1, "backup_read", key(0), 0]))[1] == Code.REFUSED
    await operator.ask([-1, "backup_end", KEY])
    await until(lambda: is_at_rest(server))


async def test_backup_of_disconnected_client_is_preempted_after_reconnect_grace(
    server: ReplicaServer,
) -> None:
    for number, reads in enumerate((False, True, False)):
        operator = await RawClient.observer(server)
        await begin(operator, key(number))
        if reads:
            await operator.ask([-1, "backup_read", key(number), 0])
        await operator.close()
        began = asyncio.get_running_loop().time()
        await begin(await RawClient.observer(server), KEY)
        assert asyncio.get_running_loop().time() - began < 1
        await (await RawClient.observer(server)).ask([-1, "backup_end", KEY])


async def test_backup_starts_only_on_leader_but_survives_leadership_transfer(
    servers: list[ReplicaServer],
) -> None:
    leader = next(server for server in servers if server.frontend.is_serving)
    follower = next(server for server in servers if server is not leader)
    operator = await RawClient.observer(follower)
    _, code, hint = await operator.ask([-1, "backup_begin", KEY])
    assert (code, hint) == (Code.NOT_LEADER, leader.config.listen)
    assert is_at_rest(follower)
    # A replica keeps serving a backup that it has already started.
    operator = await RawClient.observer(leader)
    info = await begin(operator)
    assert (await operator.ask([-1, "transfer", None]))[1:] == [Code.OK, True]
    assert len(await fetch(operator)) == info["size_bytes"]


async def test_replica_shutdown_closes_in_progress_backups(tmp_path: Path) -> None:
    async with serving(tmp_path) as server:
        operator = await RawClient.observer(server)
        await begin(operator)
        operator.send([-1, "backup_read", KEY, 0])
        operator.send([-2, "backup_end", KEY])
        operator.send([-3, "backup_begin", key(1)])
        await let_pass(0)
    await asyncio.sleep(0)
    assert is_at_rest(server)
