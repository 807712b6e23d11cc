"""When a replica takes a snapshot: after startup, and with a large store."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from raftcoord.raft import compaction
from tests.support.autojump_loop import jumping_loop, let_pass, until
from tests.support.engine_cluster import Member, cluster

ENTRIES = 30  # enough to trigger a snapshot


@asynccontextmanager
async def restarted(monkeypatch: pytest.MonkeyPatch, **options: int) -> AsyncIterator[Member]:
    """Yield a freshly started single member with 20 entries after its snapshot."""
    async with cluster("a", snapshot_log_entries=ENTRIES, **options) as one:
        member = one["a"]
        await one.write(*(b"%d" % number + b"." * 1000 for number in range(20)))
        await member.engine.snapshot()
        await one.write(*(b"%d" % number for number in range(20)))
        await member.kill()
        monkeypatch.setattr(compaction, "STARTUP_DELAY_BYTES_PER_S", 2000)  # so the 20 kB snapshot takes 10 s
        await member.start()
        await one.leader()
        yield member


async def write(member: Member, count: int, size_bytes: int = 1) -> None:
    for _ in range(count):
        await member.user.outcome(b"." * size_bytes)


async def test_first_snapshot_after_restart_is_delayed(monkeypatch: pytest.MonkeyPatch) -> None:
    async with restarted(monkeypatch) as member:
        before = member.engine.status().snapshot_index
        await write(member, 20)
        await let_pass(8)
        assert member.engine.status().snapshot_index == before
        await until(lambda: member.engine.status().snapshot_index > before)


async def is_written_soon(member: Member, count: int, size_bytes: int = 1) -> bool:
    """Write entries, and return whether the next snapshot is taken within those 10 s."""
    before, began = member.engine.status().snapshot_index, jumping_loop().time()
    await write(member, count, size_bytes)
    await until(lambda: member.engine.status().snapshot_index > before)
    return jumping_loop().time() - began < 8


async def test_startup_snapshot_delay_is_skipped_when_log_grows_fast(monkeypatch: pytest.MonkeyPatch) -> None:
    async with restarted(monkeypatch) as member:
        assert await is_written_soon(member, 2 * ENTRIES)


async def test_startup_snapshot_delay_is_skipped_on_full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Old journal segments can be deleted only after a snapshot."""
    async with restarted(monkeypatch) as member:
        reserves = member.engine._recovered.reserves
        await until(lambda: reserves.is_at_rest)  # a later allocation would clear the full state
        reserves.on_disk_full(OSError("no room"))
        assert await is_written_soon(member, 2, member.config.segment_bytes // 4)


@pytest.mark.parametrize(
    ("entries_max", "commands_max", "expected"),
    [(1000, 1000, 50), (20, 1000, 20), (1000, 30, 30), (1000, 1, 10)],
    ids=["half the snapshot", "entries", "commands", "never below snapshot_log_bytes"],
)
async def test_snapshot_threshold_scales_with_store_size(
    entries_max: int, commands_max: int, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compaction, "REPLAYED_COMMANDS_MAX", commands_max)
    async with cluster("a", snapshot_log_bytes=10_000, snapshot_log_entries=entries_max) as one:
        member = one["a"]
        await one.write(b"." * 99_000)
        await member.engine.snapshot()
        before = member.engine.status().snapshot_index
        await write(member, expected - 1, 1000)
        await let_pass(5)
        assert member.engine.status().snapshot_index == before
        await write(member, 1, 1000)
        await until(lambda: member.engine.status().snapshot_index == before + expected)
