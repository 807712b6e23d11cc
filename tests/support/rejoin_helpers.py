"""Helpers for tests in which a replica loses its data directory and rejoins."""

import msgspec

from raftcoord.storage.data_directory import RestartRequired
from raftcoord.testing.world.faulty_disk import FaultyDisk
from tests.support.autojump_loop import until
from tests.support.engine_cluster import Cluster, Member


async def wipe_data_directory(member: Member) -> None:
    """Wipe the data directory and restart with the same settings."""
    await member.kill()
    member.disk = FaultyDisk()
    member.config = msgspec.structs.replace(member.config, found=False)
    await member.start()


async def restart_to_rejoin(member: Member) -> None:
    """Restart the replica once it asks to rejoin, as the server process would."""
    await until(lambda: bool(member.user.failures))
    assert isinstance(member.user.failures[0], RestartRequired), member.user.failures
    await member.engine.stop()
    await member.start()


async def settled(running: Cluster) -> None:
    """Wait until the logs record every member's data directory and no membership change is pending."""
    leader = await running.leader()
    now = leader.engine._recovered.membership_log
    await until(lambda: now.latest.is_settled and all(each.folder for each in now.latest.members))
    # A follower can rejoin only if its own log has the record.
    last_index, status = leader.engine._journal.last_index, leader.engine.status
    await until(lambda: all(peer.match_index >= last_index for peer in status().peers if peer.connected))
