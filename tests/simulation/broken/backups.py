"""Planted bugs in backup and restore."""

from collections.abc import Iterator
from typing import Any

from raftcoord.machine.machine import Machine
from raftcoord.machine.session_cleanup import SessionCleanup
from raftcoord.objects.topic.state import Topic, Topics
from raftcoord.protocol.sessions import ExpireSessions
from raftcoord.raft.interface import NotLeaderError
from raftcoord.server.admin import backup
from raftcoord.storage.errors import FatalError
from tests.simulation.broken.registry import patched, variant


@variant
def restore_continues_counter() -> Iterator[None]:
    """A restored cluster continues the backup's counter, as if the old cluster had stopped at the backup."""

    def broken(machine: Any, number: int, **options: Any) -> None:
        machine._by_nonce.clear()
        machine._session_cleanup.end_all()

    with patched(Machine, reset_for_restore=broken):
        yield


@variant
def restore_continues_topic_offsets() -> Iterator[None]:
    """In a restored cluster, topic offsets continue right after the last message in the backup."""
    with patched(Topics, advance_counters=lambda self, number: None):
        yield


@variant
def restore_keeps_sessions() -> Iterator[None]:
    """A restored cluster keeps the old cluster's sessions and everything they held."""
    with patched(SessionCleanup, end_all=lambda self: None):
        yield


@variant
def backup_uses_stale_snapshot() -> Iterator[None]:
    """A backup uses the latest existing snapshot, however old it is."""

    async def broken(engine: Any, proposer: Any) -> Any:
        try:
            return engine.open_snapshot()
        except FatalError:
            return await begin(engine, proposer)

    begin = backup.open_for_backup
    with patched(backup, open_for_backup=broken):
        yield


@variant
def backup_without_quorum() -> Iterator[None]:
    """A leader that does not know it was deposed serves a backup that lacks its successor's writes."""

    async def broken(engine: Any, proposer: Any) -> Any:
        if not engine.is_ready_leader:
            raise NotLeaderError
        await engine.snapshot()
        await engine.snapshot()
        return engine.open_snapshot()

    with patched(backup, open_for_backup=broken):
        yield


@variant
def backup_uses_in_progress_snapshot() -> Iterator[None]:
    """A backup uses the snapshot that was already in progress when the backup was requested."""

    async def broken(engine: Any, proposer: Any) -> Any:
        await proposer.apply(ExpireSessions([]))
        await engine.snapshot()
        return engine.open_snapshot()

    with patched(backup, open_for_backup=broken):
        yield


@variant
def second_restore_shifts_topic_offsets() -> Iterator[None]:
    """Restoring a restored cluster again before any new publish changes the offsets of old messages."""
    skip_to = Topic.skip_to

    def broken(topic: Any, offset: int) -> None:
        if topic.gaps and topic.gaps[-1][1] == topic.next_offset:
            topic.gaps = (*topic.gaps[:-1], (topic.next_offset, offset))
            topic.next_offset = offset
        else:
            skip_to(topic, offset)

    with patched(Topic, skip_to=broken):
        yield
