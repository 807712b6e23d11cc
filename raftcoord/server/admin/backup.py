"""The backup API: streams a snapshot to an admin client in chunks.

The client picks a random key and calls `backup_begin` with it until the snapshot is ready. It then downloads
the file with `backup_read`, and finishes with `backup_end`.

Invariants:
  1. A backup contains every write that was acknowledged before its first request arrived. The leader commits
     an entry after that request, and the snapshot includes that entry.
  2. The file is closed on `backup_end`, after `IDLE_TIMEOUT_S` without a request, or at shutdown. If another
     backup is requested, a closed connection or `PREEMPT_AFTER_S` without a request is enough. At most
     `BACKUPS_MAX` files are open, because each may pin an old snapshot in space that the next one needs.
  3. A file is never closed during a read.
"""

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
PREEMPT_AFTER_S: Final = 10.0  # a live client requests the next chunk immediately
RESPONSE_TIMEOUT_S: Final = 3.0  # respond this often, so that the client soon notices a crashed replica
PIECE_BYTES: Final = 256 * 1024  # encoding and sending a larger chunk would delay other responses

Key: TypeAlias = Annotated[bytes, Meta(min_length=16, max_length=16)]


class Requester(Protocol):
    """The connection on which an admin request arrived."""

    closed: bool


logger = logging.getLogger(__name__)


class _Backup:
    """A backup in progress: the task that opens its snapshot, and the number of active reads."""

    __slots__ = ("is_wanted", "last_request_at", "open_task", "readers", "requester", "timer")

    def __init__(self, open_task: asyncio.Task[OpenSnapshot], requester: Requester) -> None:
        self.open_task, self.requester = open_task, requester
        self.last_request_at = 0.0
        self.readers = 0
        self.is_wanted = True
        self.timer: asyncio.TimerHandle | None = None

    def abort(self) -> None:
        """Cancel opening the file, or close it as soon as no read is active."""
        self.is_wanted = False
        if self.timer is not None:
            self.timer.cancel()
        if not self.open_task.done():
            self.open_task.cancel()
        else:
            self.close_if_unused()

    def close_if_unused(self) -> None:
        """Close the file if the backup was aborted and no read is active."""
        if (
            self.is_wanted
            or self.readers
            or self.open_task.cancelled()
            or self.open_task.exception() is not None
        ):
            return
        self.open_task.result().close()


async def open_for_backup(engine: Engine, proposer: InternalProposer) -> OpenSnapshot:
    """Open a snapshot that contains every write acknowledged before this call."""
    # A no-op entry: once it is applied, so is every acknowledged write. A deposed leader cannot commit it.
    await proposer.apply(ExpireSessions([]))
    index = engine.status().applied_index
    # The first call may join a snapshot that started earlier.
    while await engine.snapshot() < index:
        pass
    snapshot = engine.open_snapshot()
    logger.info("backup_opened index=%d bytes=%d", snapshot.index, snapshot.size_bytes)
    return snapshot


class Backups:
    """The backups that admin clients are downloading from this replica.

    Attributes:
        requests: the request handlers by wire name; see `dispatch.py`.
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
        """Whether no backup is open."""
        return not self._backups

    async def stop(self) -> None:
        """Close all backups. No request may be running."""
        open_tasks = [backup.open_task for backup in self._backups.values()]
        for key in list(self._backups):
            self._close(key)
        await asyncio.gather(*open_tasks, return_exceptions=True)

    async def _begin(self, key: Key, requester: Requester) -> dict[str, Any] | None:
        """Start or poll a backup. Return the snapshot's metadata, or None while it is being written."""
        backup = self._backups.get(key)
        if backup is None:
            self._close_abandoned()
            if len(self._backups) >= BACKUPS_MAX:
                raise RequestImpossible(
                    "another backup is being downloaded from this replica: retry when it has "
                    f"finished, or {PREEMPT_AFTER_S:.0f} s after it was abandoned"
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
            self._close(key)  # so that a retry starts over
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
        """Return the chunk of the snapshot that starts at `offset`. It is empty only at the end of the
        file.
        """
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
        """Close the backup, if it is open."""
        self._close(key)

    def _close(self, key: bytes) -> None:
        backup = self._backups.pop(key, None)
        if backup is not None:
            backup.abort()

    def _close_abandoned(self) -> None:
        """Close idle backups to make way for a new backup: their clients may have been killed."""
        now = asyncio.get_running_loop().time()
        for key, backup in list(self._backups.items()):
            is_idle = backup.requester.closed or now - backup.last_request_at >= PREEMPT_AFTER_S
            if is_idle and not backup.readers:
                self._close(key)

    def _postpone_expiry(self, key: bytes, backup: _Backup, requester: Requester) -> None:
        loop, backup.requester = asyncio.get_running_loop(), requester
        if backup.timer is not None:
            backup.timer.cancel()
        backup.last_request_at = loop.time()
        backup.timer = loop.call_later(IDLE_TIMEOUT_S, self._close, key)


def _backup_closed_error() -> RequestImpossible:
    return RequestImpossible("this replica has closed the backup: start the backup again")
