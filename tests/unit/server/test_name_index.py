"""A replica indexes restored names in the background."""

import gc
from pathlib import Path

import pytest

from raftcoord.machine import bulk_index
from raftcoord.objects.store.operations import List
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.values import pack_name
from raftcoord.raft import applier
from raftcoord.runtime import Runtime
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import LoopClock, let_pass, until
from tests.support.server_harness import VALUE, RawClient, serving


async def test_first_listing_after_snapshot_restore_needs_no_retry(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk_index, "STEP_NAMES_MAX", 5)
    client = await RawClient.with_session(server)
    for sequence in range(1, 6):
        await client.ask([sequence, sequence - 1, variable.Set(pack_name(f"v{sequence}"), VALUE)])
    server._machine.restore(list(server._machine.begin_snapshot()))
    await let_pass(6 * server.config.heartbeat_ms / 1000)
    _, _, (_, _, entries) = await client.ask([6, 5, List(None, "", None, "", 100, False)])
    assert len(entries) == 5


async def test_background_indexing_leaves_no_names_for_young_garbage_collection(
    server: ReplicaServer,
) -> None:
    client = await RawClient.with_session(server)
    await client.ask([1, 0, variable.Set(pack_name("v"), VALUE)])
    server._machine.restore(list(server._machine.begin_snapshot()))
    table = server._machine._context.kinds["variables"].table
    gc.collect(1)  # so that no collection is due
    await until(lambda: bool(table._sorted_by_length))
    (block,) = table._sorted_by_length[len(pack_name("v"))].frozen()
    assert not any(item is block for generation in (0, 1) for item in gc.get_objects(generation))


async def test_name_indexing_waits_for_log_replay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving(tmp_path) as server:
        client = await RawClient.with_session(server)
        await client.ask([1, 0, variable.Set(pack_name("v"), VALUE)])
    monkeypatch.setattr(applier, "SLICE_S", -1)  # one entry per turn
    again, calls = ReplicaServer(server.config, Runtime(clock=LoopClock())), []
    monkeypatch.setattr(again._machine, "index_names", lambda: calls.append(again._machine.counts()))
    await again.start()
    await until(lambda: len(calls) > 3)
    await again.stop()
    assert [counts["variables"] for counts in calls] == [1] * len(calls)
