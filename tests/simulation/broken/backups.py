"""Broken variants of backups, and of the clusters that begin with them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from broken.registry import patched, variant
from raftcoord.machine.machine import Machine
from raftcoord.objects.topic.state import Topic, Topics
from raftcoord.protocol.sessions import ExpireSessions
from raftcoord.raft.interface import NotLeaderError
from raftcoord.server.admin import backup
from raftcoord.storage.errors import FatalError


@variant
def restored_counter_goes_on() -> Iterator[None]:
    """A cluster from a backup counts on from where the backup ends, as if the old one had stopped there."""

    def broken(machine: Any, number: int, **options: Any) -> None:
        machine._by_nonce.clear()
        machine._session_cleanup.end_all()

    with patched(Machine, reset_for_restore=broken):
        yield


@variant
def restored_offsets_go_on() -> Iterator[None]:
    """In a cluster from a backup, topics go on with the offsets that follow the last message in it."""
    with patched(Topics, advance_counters=lambda self, number: None):
        yield


@variant
def restored_sessions_live_on() -> Iterator[None]:
    """A cluster from a backup has the sessions of the old one, with all that they held."""

    def broken(machine: Any, number: int, **options: Any) -> None:
        with patched(Machine, _end_sessions=lambda self, sessions: None):
            begin_anew(machine, number, **options)

    begin_anew = Machine.reset_for_restore
    with patched(Machine, reset_for_restore=broken):
        yield


@variant
def backup_of_any_snapshot() -> Iterator[None]:
    """A backup is the newest snapshot that there is, however old."""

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
    """A leader that was deposed without knowing it sends a backup without what its successor acknowledged."""

    async def broken(engine: Any, proposer: Any) -> Any:
        if not engine.is_ready_leader:
            raise NotLeaderError
        await engine.snapshot()
        await engine.snapshot()
        return engine.open_snapshot()

    with patched(backup, open_for_backup=broken):
        yield


@variant
def backup_of_a_snapshot_under_way() -> Iterator[None]:
    """A backup is the snapshot that was being written when an operator asked for one."""

    async def broken(engine: Any, proposer: Any) -> Any:
        await proposer.apply(ExpireSessions([]))
        await engine.snapshot()
        return engine.open_snapshot()

    with patched(backup, open_for_backup=broken):
        yield


@variant
def restored_twice_with_other_offsets() -> Iterator[None]:
    """In a cluster that is restored before anything has happened in it, old messages get new offsets."""
    skip_to = Topic.skip_to

    def broken(topic: Any, offset: int) -> None:
        if topic.gaps and topic.gaps[-1][1] == topic.next_offset:
            topic.gaps[-1] = topic.next_offset, offset
            topic.next_offset = offset
        else:
            skip_to(topic, offset)

    with patched(Topic, skip_to=broken):
        yield
