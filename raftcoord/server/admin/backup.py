"""Backups: snapshots that operators fetch in pieces.

The operator makes up a random key, and repeats `backup_begin` with it until the snapshot is there. Then it
reads the file in pieces with `backup_read`, and says `backup_end`.

Invariants:
  1. A backup has everything that was acknowledged before its first request arrived. The leader logs an entry
     after that; the snapshot ends with this entry or a later one.
  2. An open file is closed when the operator says so, after `IDLE_TIMEOUT_S` without a request, or when the replica
     stops. If another backup is wanted, `PREEMPT_AFTER_S` without a request are enough. At most
     `BACKUPS_MAX` are open: each may keep an old snapshot on the disk, where the next one needs room.
  3. A file is never closed while it is read.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Annotated, Any, Final, Protocol, TypeAlias

from msgspec import Meta

from raftcoord.protocol.errors import RequestImpossible
from raftcoord.protocol.operation import Counter
from raftcoord.protocol.sessions import ExpireSessions
from raftcoord.raft.interface import Engine, OpenSnapshot
from raftcoord.server.proposals.internal_proposer import InternalProposer
from raftcoord.version import __version__

BACKUPS_MAX: Final = 1
IDLE_TIMEOUT_S: Final = 60.0
PREEMPT_AFTER_S: Final = 10.0  # whoever fetches a backup asks for the next piece at once
RECONNECT_GRACE_S: Final = 0.5  # release 0.1.0 uses a new connection for the first piece
RESPONSE_TIMEOUT_S: Final = 3.0  # so that an operator soon notices a replica that has crashed
PIECE_BYTES: Final = 256 * 1024  # encoding and sending a larger one would hold up the answers to clients

Key: TypeAlias = Annotated[bytes, Meta(min_length=16, max_length=16)]


class Requester(Protocol):
    """The connection on which an operator asks."""

    closed: bool


logger = logging.getLogger(__name__)


class _Backup:
    """One backup: a task that opens the snapshot, and how many requests read from it now."""

    __slots__ = ("is_wanted", "last_request_at", "open_task", "readers", "requester", "timer")

    def __init__(self, open_task: asyncio.Task[OpenSnapshot], requester: Requester) -> None:
        self.open_task, self.requester = open_task, requester
        self.last_request_at = 0.0
        self.readers = 0
        self.is_wanted = True
        self.timer: asyncio.TimerHandle | None = None

    def abort(self) -> None:
        """Close the file, or prevent that it is opened."""
        self.is_wanted = False
        if self.timer is not None:
            self.timer.cancel()
        if not self.open_task.done():
            self.open_task.cancel()
        else:
            self.close_if_unused()

    def close_if_unused(self) -> None:
        """Close the file if it is not wanted any more, and nothing reads from it."""
        if (
            self.is_wanted
            or self.readers
            or self.open_task.cancelled()
            or self.open_task.exception() is not None
        ):
            return
        self.open_task.result().close()


async def open_for_backup(engine: Engine, proposer: InternalProposer) -> OpenSnapshot:
    """Open a snapshot with everything that was acknowledged before this call."""
    # Ends no session. But whatever was acknowledged is before this entry in the log, and applied with it.
    await proposer.apply(ExpireSessions([]))
    index = engine.status().applied_index
    # The first snapshot may be one that had begun before.
    while await engine.snapshot() < index:
        pass
    snapshot = engine.open_snapshot()
    logger.info("backup_opened index=%d bytes=%d", snapshot.index, snapshot.size_bytes)
    return snapshot


class Backups:
    """The backups that operators fetch from this replica.

    Attributes:
        requests: the requests of operators, by name; see `dispatch.py`.
    """

    def __init__(self, engine: Engine, proposer: InternalProposer) -> None:
        self._engine, self._proposer = engine, proposer
        self._backups: dict[bytes, _Backup] = {}
        self.requests: dict[str, Callable[..., Coroutine[Any, Any, Any]]] = {
            "backup_begin": self._begin,
            "backup_read": self._read,
            "backup_end": self._end,
        }

    def __repr__(self) -> str:
        return f"<Backups open={len(self._backups)}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no file is open."""
        return not self._backups

    async def stop(self) -> None:
        """Close all files; no request is under way."""
        open_tasks = [backup.open_task for backup in self._backups.values()]
        for key in list(self._backups):
            self._close(key)
        await asyncio.gather(*open_tasks, return_exceptions=True)

    async def _begin(self, key: Key, requester: Requester) -> dict[str, Any] | None:
        """Describe the snapshot of this backup; None while it is being written."""
        if key not in self._backups and any(other.requester.closed for other in self._backups.values()):
            await asyncio.sleep(RECONNECT_GRACE_S)
        backup = self._backups.get(key)
        if backup is None:
            self._close_abandoned()
            if len(self._backups) >= BACKUPS_MAX:
                raise RequestImpossible(
                    "another backup is being fetched from this replica: try again when that has ended, "
                    f"or {PREEMPT_AFTER_S:.0f} s after it was given up"
                )
            backup = _Backup(
                asyncio.get_running_loop().create_task(open_for_backup(self._engine, self._proposer)),
                requester,
            )
            self._backups[key] = backup
        self._postpone_expiry(key, backup, requester)
        await asyncio.wait([backup.open_task], timeout=RESPONSE_TIMEOUT_S)
        if not backup.open_task.done():
            return None
        if backup.open_task.cancelled():
            raise _backup_closed_error()
        if backup.open_task.exception() is not None and self._backups.get(key) is backup:
            self._close(key)  # a repeated request begins anew
        snapshot = backup.open_task.result()
        status = self._engine.status()
        return {
            "replica": status.name,
            "identity": status.identity,
            "release": __version__,
            "index": snapshot.index,
            "term": snapshot.term,
            "size_bytes": snapshot.size_bytes,
        }

    async def _read(self, key: Key, offset: Counter, requester: Requester) -> bytes:
        """Return the next piece of the file from `offset` on; it is empty only at the end."""
        backup = self._backups.get(key)
        if backup is None or not backup.open_task.done():
            raise _backup_closed_error()
        backup.readers += 1
        self._postpone_expiry(key, backup, requester)
        try:
            return await backup.open_task.result().read_in_thread(offset, PIECE_BYTES)
        finally:
            backup.readers -= 1
            backup.close_if_unused()

    async def _end(self, key: Key) -> None:
        """Close the file of this backup, if it is open."""
        self._close(key)

    def _close(self, key: bytes) -> None:
        backup = self._backups.pop(key, None)
        if backup is not None:
            backup.abort()

    def _close_abandoned(self) -> None:
        """Make room for another backup: whoever fetched one may have been killed."""
        now = asyncio.get_running_loop().time()
        for key, backup in list(self._backups.items()):
            grace_s = RECONNECT_GRACE_S if backup.requester.closed else PREEMPT_AFTER_S
            if now - backup.last_request_at >= grace_s and not backup.readers:
                self._close(key)

    def _postpone_expiry(self, key: bytes, backup: _Backup, requester: Requester) -> None:
        loop, backup.requester = asyncio.get_running_loop(), requester
        if backup.timer is not None:
            backup.timer.cancel()
        backup.last_request_at = loop.time()
        backup.timer = loop.call_later(IDLE_TIMEOUT_S, self._close, key)


def _backup_closed_error() -> RequestImpossible:
    return RequestImpossible("this replica has closed the backup: begin a new one")
