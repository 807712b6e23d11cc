"""A replica indexes restored names in the background."""

from __future__ import annotations

import pytest
from autojump_loop import let_pass
from server_harness import VALUE, RawClient

from raftcoord.machine import table
from raftcoord.objects.store.operations import List
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.values import pack_name
from raftcoord.server.replica import ReplicaServer


async def test_the_first_listing_after_a_restore_needs_no_retry(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(table, "SORTED_AT_ONCE_MAX", 1)
    client = await RawClient.with_session(server)
    for sequence in range(1, 6):
        await client.ask([sequence, sequence - 1, variable.Set(pack_name(f"v{sequence}"), VALUE)])
    server._machine.restore(list(server._machine.begin_snapshot()))
    await let_pass(6 * server.config.heartbeat_ms / 1000)
    _, _, (_, _, entries) = await client.ask([6, 5, List(None, "", None, "", 100, False)])
    assert len(entries) == 5
