"""The engine's status and counters reflect what actually happened."""

import asyncio
from collections.abc import Iterable
from typing import Any

import pytest

from raftcoord.raft import applier
from raftcoord.raft.engine import RaftEngine
from raftcoord.raft.interface import EngineStatus, Role
from raftcoord.runtime import Runtime
from raftcoord.storage.errors import FatalError
from tests.support.autojump_loop import LoopClock, until
from tests.support.engine_cluster import Cluster, SlowValues, cluster


def _statuses(running: Cluster) -> dict[str, EngineStatus]:
    return {name: member.engine.status() for name, member in running.members.items()}


async def test_status_reports_match_indexes_only_on_leader(running: Cluster) -> None:
    await running.write(b"1", b"2")
    await running.agree()
    leader = await running.leader()
    last = leader.engine.status().last_index
    await until(lambda: all(peer.match_index == last for peer in leader.engine.status().peers))
    for name, status in _statuses(running).items():
        assert status.role is (Role.LEADER if name == leader.name else Role.FOLLOWER)
        assert status.ready == (name == leader.name)
        assert status.leader == leader.name
        assert [peer.name for peer in status.peers] == sorted(set(running.members) - {name})
        assert {peer.match_index for peer in status.peers} == {last if status.ready else None}
        assert all(peer.connected for peer in status.peers)


def test_engine_counters_track_syncs_read_rounds_and_snapshots() -> None:
    async def work() -> None:
        async with cluster("a", heartbeat_ms=5000, election_timeout_ms=20_000) as one:
            member = await one.leader()
            before = member.engine.status().counters
            for number in range(5):
                await one.write(b"%d" % number)
                assert await member.user.barrier()
            await member.engine.snapshot()
            now = member.engine.status().counters
            grown = {name: now[name] - before[name] for name in now}
            assert grown["read_rounds"] == 5
            assert grown["syncs"] == 5
            assert grown["snapshots_written"] == 1
            assert grown["pre_votes_started"] == grown["peers_refused"] == 0
            assert 0 < grown["sync_seconds"] < 10
            assert 0 < grown["snapshot_seconds"] < 10

    asyncio.run(work())  # on a real clock, which advances during disk I/O


async def test_engine_counters_reset_on_restart(one: Cluster) -> None:
    await one.write(b"1", b"2")
    member = one["a"]
    await member.engine.snapshot()
    assert member.engine.status().counters["syncs"] > 0
    await member.kill()
    engine = RaftEngine(member.config, Runtime(clock=LoopClock(), disk=member.disk), SlowValues())
    assert not any(engine.status().counters.values())
    await engine.start(lambda: None)  # no turn runs
    try:
        assert not any(engine.status().counters.values())
        assert "syncs" in engine.status().counters
    finally:
        await engine.stop()


async def test_status_indexes_stay_ordered_while_apply_lags(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(applier, "SLICE_S", -1)  # one entry per turn
    async with cluster("a") as one:
        member = await one.leader()
        writing = asyncio.ensure_future(one.write(*(b"%d" % number for number in range(50))))
        seen: list[EngineStatus] = []
        while not writing.done():
            seen.append(member.engine.status())
            await asyncio.sleep(0)
        indexes = [(s.first_index, s.applied_index, s.commit_index, s.last_index) for s in seen]
        assert all(list(each) == sorted(each) for each in indexes)
        assert any(applied < commit for _, applied, commit, _ in indexes)
        await writing


async def test_engine_background_work_finishes_after_each_write() -> None:
    async with cluster("a", snapshot_log_entries=7, trailing_log_bytes=0) as one:
        member = await one.leader()
        for number in range(30):  # spans several journal segments
            await one.write(b"%d" % number * 3000)
            await until(lambda: not member.engine.at_work())


async def test_leadership_transfer_fails_immediately_in_single_replica_cluster(one: Cluster) -> None:
    leader = await one.leader()
    assert not await asyncio.wait_for(leader.engine.transfer_leadership(), 1)
    await one.write(b"after")


async def test_snapshot_restore_error_fails_start_and_names_file() -> None:
    class RejectingValues(SlowValues):
        def restore(self, chunks: Iterable[bytes]) -> None:
            raise ValueError("not one of mine")

    async with cluster("a") as one:
        await one.write(b"v")
        member = one["a"]
        await member.engine.snapshot()
        await member.engine.stop()
        with pytest.raises(
            FatalError, match=r"cannot restore snapshot /data/snapshots?/\S+: not one of mine"
        ):
            await member.start(RejectingValues())
        assert not member.disk.open_files


async def test_status_reports_no_leader_after_quorum_loss(running: Cluster) -> None:
    await running.write(b"1")
    await running.agree()
    leader, (survivor, other) = await running.leader(), await running.followers()
    await until(lambda: survivor.engine.status().leader == leader.name)
    await leader.kill()
    await other.kill()
    await until(lambda: survivor.engine.status().leader is None)
    assert survivor.engine.status().leader_client_address is None


@pytest.mark.parametrize("options", [{}, {"snapshot_log_entries": 20, "trailing_log_bytes": 0}])
async def test_status_reports_replica_behind_until_caught_up(options: dict[str, Any]) -> None:
    async with cluster(**options) as running:
        leader, (away, _) = await running.leader(), await running.followers()
        await away.kill()
        await running.write(*(b"%d" % number * 1000 for number in range(100)))
        if options:
            await leader.engine.snapshot()  # the new member has to install this snapshot
        committed = leader.engine.status().commit_index
        await away.start()
        seen: list[EngineStatus] = []
        while not seen or seen[-1].leader is None or seen[-1].behind:
            seen.append(away.engine.status())
            await asyncio.sleep(0)
        assert any(status.leader and status.behind for status in seen)
        assert seen[-1].applied_index >= committed
