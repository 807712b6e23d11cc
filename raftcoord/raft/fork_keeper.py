"""Saves a follower's data before the leader overwrites entries that were probably acknowledged.

A deposed leader leaves at most `UNCOMMITTED_COMMANDS_MAX` commands uncommitted. If the leader replaces more,
its voters were probably rolled back, and this follower may have the only copy of acknowledged writes.

Invariants:
  1. Such entries are discarded only once a copy of the whole log is durable (`storage/forked_copy.py`).
  2. The copy is written off the event loop. Meanwhile the replica responds to heartbeats, and votes.
  3. A failed copy does not stop the replica. It is retried, and shown in `status`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Coroutine
from typing import Any, Final

from raftcoord.raft.startup import RecoveredState
from raftcoord.runtime import Runtime
from raftcoord.runtime.disk import run_to_end
from raftcoord.storage.forked_copy import ForkedCopy, copy_name
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.journal.memory_log import COMMAND, UNCOMMITTED_COMMANDS_MAX

RETRY_S: Final = 10.0
_SUSPICION: Final = (
    "the leader replaces more entries than a deposed leader can leave uncommitted, so data directories were "
    "probably rolled back and acknowledged writes are lost. This replica first saves its data for `raftcoord "
    "recover`. Keep all backups, and copy the data directory of any stopped replica before you start it"
)

logger = logging.getLogger(__name__)


def is_long_tail(journal: Journal, index: int) -> bool:
    """Whether the log has more commands from `index` on than a deposed leader can leave uncommitted."""
    entries, commands = journal.entries, 0
    for position in range(index - journal.first_index, len(entries)):
        commands += entries[position][0][:1] == COMMAND
        if commands > UNCOMMITTED_COMMANDS_MAX:
            return True
    return False


class ForkKeeper:
    """Makes the forked copies of one replica.

    Args:
        spawn: runs a coroutine as an engine task.
    """

    def __init__(
        self,
        runtime: Runtime,
        recovered: RecoveredState,
        spawn: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        self._disk, self._clock, self._spawn = runtime.disk, runtime.clock, spawn
        self._directory, self._journal, self._store = recovered.directory, recovered.journal, recovered.store
        self._wanted = self._saved = ""  # the names of the latest copy that was needed, and that was written
        self._error = ""
        self._next_attempt_at = float("-inf")  # infinite during an attempt

    def __repr__(self) -> str:
        return f"<ForkKeeper wanted={self._wanted!r} saved={self._saved!r} error={self._error!r}>"

    @property
    def is_pending(self) -> bool:
        """Whether the log has yet to be saved. A leader with our own history extends it, which ends that."""
        return self._wanted != self._saved and self._wanted == copy_name(self._journal)

    @property
    def error(self) -> str:
        """Why the log could not be saved; empty if there is no problem."""
        return self._error if self.is_pending else ""

    def ensure_saved(self, leader: str, index: int) -> bool:
        """Return whether the log is saved, so that `leader` may replace it from `index` on. If not, start."""
        name = copy_name(self._journal)
        if name == self._saved:
            return True
        if name != self._wanted:
            self._wanted, self._error = name, ""
            count = self._journal.last_index + 1 - index
            logger.error(
                "rollback_suspected leader=%s index=%d entries=%d text=%r", leader, index, count, _SUSPICION
            )
        if self._clock.now() >= self._next_attempt_at:
            self._next_attempt_at = float("inf")
            self._spawn(self._save())
        return False

    async def _save(self) -> None:
        self._journal.sync()
        copy = ForkedCopy(self._disk, self._directory, self._journal, self._store.latest)
        try:
            await run_to_end(self._disk, copy.write)
        except OSError as error:
            self._error = error.strerror or str(error)
            self._next_attempt_at = self._clock.now() + RETRY_S
            logger.error("forked_copy_failed path=%s error=%r", copy.path, str(error))
        else:
            self._saved = copy.name
            self._next_attempt_at = self._clock.now()
            logger.warning("forked_copy_saved path=%s", copy.path)
