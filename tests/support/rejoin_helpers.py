"""Helpers for tests in which a replica loses its data directory and rejoins."""

from __future__ import annotations

import msgspec
from autojump_loop import until
from engine_cluster import Cluster, Member

from raftcoord.storage.data_directory import RestartRequired
from raftcoord.testing.world.faulty_disk import FaultyDisk


async def lose_folder(member: Member) -> None:
    """Lose the data, and start again with the same settings."""
    await member.kill()
    member.disk = FaultyDisk()
    member.config = msgspec.structs.replace(member.config, found=False)
    await member.start()


async def begins_again(member: Member) -> None:
    """Start it once more when it says that it gets its place, as its process does."""
    await until(lambda: bool(member.user.failures))
    assert isinstance(member.user.failures[0], RestartRequired), member.user.failures
    await member.engine.stop()
    await member.start()


async def settled(running: Cluster) -> None:
    """Wait until the log says where all folders are, and nobody changes."""
    leader = await running.leader()
    now = leader.engine._recovered.membership_log
    await until(lambda: now.latest.is_settled and all(each.folder for each in now.latest.members))
