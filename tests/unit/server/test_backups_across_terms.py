"""Scheduled backups of successive leaders: their dates must have the order of their log positions."""

import asyncio
import itertools

import pytest

from raftcoord.raft.interface import NotLeaderError
from raftcoord.server.leader import auto_backup
from raftcoord.server.leader.auto_backup import AutoBackup
from tests.support.autojump_loop import let_pass, until
from tests.support.server_harness import leader_and_followers


@pytest.fixture
def taken(monkeypatch):
    """The metadata of the backups that were written. A real process does not follow virtual time."""
    infos = []

    async def run_process(self, request, *arguments):
        if not request["takes"]:
            return {"ago_s": None}
        infos.append(request["info"])
        return {"path": "store.backup", "objection": None}

    monkeypatch.setattr(AutoBackup, "_run_process", run_process)
    monkeypatch.setattr(auto_backup, "wall_clock_ms", itertools.count().__next__)
    return infos


@pytest.mark.parametrize("stalls", ["before its snapshot", "after its snapshot"])
async def test_backup_of_a_deposed_leader_does_not_look_like_a_rollback(servers, taken, monkeypatch, stalls):
    for _ in range(2):
        leader, (successor, _) = await leader_and_followers(servers)
        resume, snapshot = asyncio.Event(), leader._engine.snapshot

        async def stalled_snapshot(resume=resume, snapshot=snapshot):
            if stalls == "before its snapshot":
                await resume.wait()
            index = await snapshot()
            await resume.wait()
            return index

        with monkeypatch.context() as patch:
            patch.setattr(leader._engine, "snapshot", stalled_snapshot)
            late = asyncio.ensure_future(leader._auto_backup._take_if_due())
            await let_pass(1)
            assert await leader._engine.transfer_leadership(successor.config.name)
            await until(lambda successor=successor: successor.frontend.is_serving)
            await successor._auto_backup._take_if_due()
            await let_pass(1)
            resume.set()
            if stalls == "before its snapshot":
                with pytest.raises(NotLeaderError):
                    await late
            else:
                await late
    indexes = [info["index"] for info in sorted(taken, key=lambda info: info["taken_at_ms"])]
    assert indexes == sorted(indexes)
    assert len(indexes) == (2 if stalls == "before its snapshot" else 4)
