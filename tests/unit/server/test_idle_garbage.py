"""A replica frees a deleted queue's memory even if nothing is written afterward."""

from __future__ import annotations

import pytest

from raftcoord.machine import garbage
from raftcoord.objects.queue.operations import Close, Put
from raftcoord.protocol.values import pack_name
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import until
from tests.support.server_harness import VALUE, RawClient


async def test_idle_replica_frees_deleted_queue(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(garbage, "FREED_PER_STEP", 1)
    client, machine, jobs = await RawClient.with_session(server), server._machine, pack_name("jobs")
    for sequence in range(1, 6):  # all parts are freed before the replica's periodic commands are due
        await client.ask([sequence, sequence - 1, Put(jobs, [VALUE] * 5000)])
    await client.ask([6, 5, Close(jobs)])
    pending, commands_applied = machine._context.garbage.part_lists, machine.commands_applied
    assert pending
    await until(lambda: not pending)
    assert machine.commands_applied == commands_applied
