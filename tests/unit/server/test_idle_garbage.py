"""A replica frees a deleted queue's memory even if nothing is written afterward."""

import pytest

from raftcoord.machine import garbage
from raftcoord.objects.queue.operations import Close, Put
from raftcoord.protocol.values import pack_name
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import let_pass
from tests.support.server_harness import VALUE, RawClient


@pytest.mark.usefixtures("virtual_wall_clock")  # otherwise the leader records the clocks' drift in the log
async def test_idle_replica_frees_deleted_queue(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(garbage, "FREED_PER_STEP", 1)
    client = await RawClient.with_session(server, ttl_ms=600_000)  # its expiry would be a write too
    machine, jobs = server._machine, pack_name("jobs")
    for sequence in range(1, 6):
        await client.ask([sequence, sequence - 1, Put(jobs, [VALUE] * 5000)])
    await client.ask([6, 5, Close(jobs)])
    pending, commands_applied = machine._context.garbage.part_lists, machine.commands_applied
    assert pending
    # Each heartbeat frees a part. Other turns may too, but their number depends on the timing of threads.
    await let_pass((sum(map(len, pending)) + 1) * server.config.heartbeat_ms / 1000)
    assert not pending
    assert machine.commands_applied == commands_applied
