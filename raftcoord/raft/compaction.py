"""Keeps the log short: writes snapshots, drops old entries, and runs the journal's background work.

Invariants:
  1. The log is compacted only behind a snapshot that is durable.
  2. Some entries before the snapshot are kept. So a follower that is only a little late gets entries, and not
     a whole snapshot. While a follower is given an older snapshot, the entries behind that are kept as well:
     under steady writes it would never catch up otherwise.
  3. A snapshot has the members as of its last entry, also if later ones are in force by now.
  4. If a snapshot fails, the log and the older snapshot are unchanged, and the replica stops. But if the disk
     has no room, it is tried again later.
  5. A snapshot begins only once all is applied that was known to be committed when it was asked for. After a
     restart, the state in the middle of the replay may be much larger than the one at its end.
  6. After a start, clients come first: the next snapshot waits for as long as it takes to write one slowly,
     but not while the log gets twice as long, or the disk has no room.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from raftcoord.members.membership_log import MembershipLog
from raftcoord.protocol.errors import RequestImpossible
from raftcoord.raft.interface import EngineConfig, StateMachine
from raftcoord.runtime import Runtime
from raftcoord.runtime.disk import run_to_end
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.journal.synced_mark import Synced, SyncedMark
from raftcoord.storage.snapshot.store import SnapshotFailed, SnapshotStore
from raftcoord.storage.space_reserve import RETRY_S, Reserves, is_out_of_room

ENTRY_BYTES: Final = 100  # what an entry takes in memory beside its command
HELD_LOGS: Final = 4  # times `snapshot_log_bytes` are kept for followers that catch up, or the store's size
RETRY_S_MAX: Final = 60.0  # between two tries to write a snapshot while the disk has no room
MARK_AFTER_S: Final = 0.1  # without a write
FIRST_BYTES_PER_S: Final = 40 * 1024 * 1024  # of the newest snapshot, until the first one after a start
FIRST_LOGS: Final = 2  # times the usual log: so much does not wait
logger = logging.getLogger(__name__)


class Compaction:
    """Snapshots of one replica's state machine, and the journal's housekeeping.

    Args:
        snapshot_in_use: returns the index of the oldest snapshot from which a follower still goes on.
        spawn: runs a coroutine as a task of the engine; an exception in it stops the engine.

    Attributes:
        bytes_since: the size of the entries that were applied since the last snapshot began; set by the
            applier.
        snapshot_index: the last entry that the newest snapshot covers.
        problem: why the last snapshot was not written, if the disk had no room for it.
    """

    def __init__(
        self,
        *,
        config: EngineConfig,
        runtime: Runtime,
        store: SnapshotStore,
        journal: Journal,
        members: MembershipLog,
        state_machine: StateMachine,
        reserves: Reserves,
        snapshot_in_use: Callable[[], int | None],
        spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
    ) -> None:
        self._config, self._disk, self._clock = config, runtime.disk, runtime.clock
        self._store, self._journal, self._members = store, journal, members
        self._state_machine = state_machine
        self._reserves, self._snapshot_in_use, self._spawn = reserves, snapshot_in_use, spawn
        self._held_bytes = 0  # the log that is kept only for followers which catch up
        self._task: asyncio.Task[None] | None = None
        self._retry_at, self._delay_s = 0.0, RETRY_S
        self._awaited_index = 0
        self._mark = SyncedMark(runtime.disk, config.data_dir)
        self._last_batch = self._marked_batch = 0
        self._mark_at = 0.0
        self._has_caught_up = asyncio.Event()
        self.problem: str | None = None
        self.bytes_since = 0
        self.is_preparing = False
        latest = store.latest
        self.snapshot_index = 0 if latest is None else latest.index
        rest_s = 0.0 if latest is None else latest.size_bytes / FIRST_BYTES_PER_S
        self._rests_until = runtime.clock.now() + rest_s
        self.written = 0
        self.seconds = 0.0

    def __repr__(self) -> str:
        return f"<Compaction snapshot_index={self.snapshot_index} bytes_since={self.bytes_since}>"

    def note_installed(self, index: int) -> None:
        """A snapshot from the leader has replaced the state."""
        self.snapshot_index = index
        self.bytes_since = 0

    def written_index(self) -> int:
        """Return the index of the snapshot that was asked for. Raises RequestImpossible if it had no room."""
        if self.problem is not None:
            raise RequestImpossible(self.problem)
        return self.snapshot_index

    @property
    def is_due(self) -> bool:
        """Whether enough entries were applied since the last snapshot: fewer if the disk has no room."""
        config, entries = self._config, self._journal.applied_index - self.snapshot_index
        if not self._reserves.has_room and self.bytes_since >= config.segment_bytes // 2:
            return True
        if self.bytes_since < config.snapshot_log_bytes and entries < config.snapshot_log_entries:
            return False
        return (
            self._clock.now() >= self._rests_until
            or self.bytes_since >= FIRST_LOGS * config.snapshot_log_bytes
            or entries >= FIRST_LOGS * config.snapshot_log_entries
        )

    @property
    def is_at_rest(self) -> bool:
        """Whether the newest snapshot is recent, the log begins where that allows it to, and none is held."""
        is_short = self._journal.first_index >= self._first_index_to_keep(self.snapshot_index)
        return not (self.is_due or self.is_preparing or self._held_bytes) and is_short

    def begin_what_is_due(self, *, may_write: bool) -> None:
        """Begin background work that is due, a snapshot only if `may_write`; called once per heartbeat."""
        if self._journal.applied_index >= self._awaited_index:
            self._has_caught_up.set()
        self._mark_when_idle()
        self._journal.follow_version(self._state_machine.version)
        if self._journal.needs_segment and not self.is_preparing and self._reserves.may_try:
            self._spawn(self.prepare_segment())
        if self._held_bytes and not self._is_writing and self._snapshot_in_use() is None:
            self._spawn(self._let_go())
        may_try = self._reserves.has_room or self._clock.now() >= self._retry_at
        if may_write and self.is_due and may_try:
            self.begin()
        latest = self._store.latest
        next_bytes = self.bytes_since + (0 if latest is None else latest.size_bytes)
        if not self._is_writing and self._reserves.needs_work(next_bytes):
            self._spawn(self._reserves.follow(next_bytes))

    def _mark_when_idle(self) -> None:
        """Begin to note how far the journal is synced, if nothing was written for a while."""
        now, last_batch = self._clock.now(), self._journal.synced.number
        if last_batch != self._last_batch:
            self._last_batch, self._mark_at = last_batch, now + MARK_AFTER_S
        elif last_batch != self._marked_batch and now >= self._mark_at:
            self._marked_batch = last_batch
            self._spawn(self._write_mark(self._journal.synced))

    async def _write_mark(self, synced: Synced) -> None:
        with contextlib.suppress(OSError):  # an older one proves less, and no more
            await run_to_end(self._disk, partial(self._mark.write, synced))

    @property
    def _is_writing(self) -> bool:
        return self._task is not None and not self._task.done()

    def begin(self) -> asyncio.Task[None]:
        """Begin to write a snapshot, unless one is being written; return its task."""
        if self._task is None or self._task.done():
            self._task = self._spawn(self.run())
        return self._task

    async def renew(self) -> bool:
        """Write state and log anew from memory, because one of their files is damaged.

        Returns False if there was no room for that.
        """
        while self._task is not None and not self._task.done():
            await asyncio.wait([self._task])
        self._task = self._spawn(self.run(anew=True))
        await asyncio.wait([self._task])
        self._journal.give_up_file()
        await self.prepare_segment()
        if self.problem is not None or not self._journal.rewrite():
            return False
        self._journal.sync()
        await self.collect_garbage()
        return True

    async def run(self, *, anew: bool = False) -> None:
        """Write a snapshot of the present state, then compact the log. Only one may run at a time.

        Args:
            anew: also if there is one of this state, whose file is damaged.
        """
        await self._catch_up()
        index = self._journal.applied_index
        if index < self.snapshot_index + (not anew) or index < self._journal.first_index:
            return
        term = self._journal.term_at(index)
        began = self._clock.now()
        slices = self._state_machine.begin_snapshot()
        bytes_since, self.bytes_since = self.bytes_since, 0
        try:
            await self._store.write(index, term, slices, self._members.stored_at(index), anew=anew)
        except SnapshotFailed as error:
            if not is_out_of_room(error):
                raise
            self.bytes_since += bytes_since
            # Each try writes as much as fits: on a large store not every second.
            self.problem, self._retry_at = str(error), self._clock.now() + self._delay_s
            self._delay_s = min(2 * self._delay_s, RETRY_S_MAX)
            self._reserves.refused(error)
            return
        self.problem, self._delay_s = None, RETRY_S
        if self._held_bytes or self._snapshot_in_use() is not None:
            self._held_bytes += bytes_since + ENTRY_BYTES * (index - self.snapshot_index)
        if index > self.snapshot_index:  # else a newer snapshot from the leader was installed meanwhile
            self.snapshot_index = index
            self._members.snapshot_written(index)
            self.shorten_log()
            if not self._may_hold:  # nothing is held now: begin anew
                self._held_bytes = 0
        self.written += 1
        self.seconds += self._clock.now() - began
        logger.info("snapshot_written index=%d seconds=%.3f", index, self._clock.now() - began)
        await self.collect_garbage()

    async def _catch_up(self) -> None:
        """Wait for the entries that are known to be committed now (invariant 5)."""
        self._awaited_index = self._journal.commit_index
        if self._journal.applied_index < self._awaited_index:
            self._has_caught_up.clear()
            await self._has_caught_up.wait()

    async def collect_garbage(self) -> None:
        """Remove the files of the journal that are not needed any more."""
        await run_to_end(self._disk, self._journal.collect_garbage)

    def shorten_log(self) -> None:
        """Forget what the newest snapshot covers and no follower is likely to ask for."""
        self._journal.compact_to(self._first_index_to_keep(self.snapshot_index))

    def _first_index_to_keep(self, snapshot_index: int) -> int:
        log, first = self._journal.entries, self._journal.first_index
        position, kept_bytes = snapshot_index - first, 0
        while position > 0 and kept_bytes < self._config.trailing_log_bytes:
            position -= 1
            kept_bytes += len(log[position][0]) + ENTRY_BYTES
        in_use = self._snapshot_in_use() if self._may_hold else None
        index: int = first + position
        return index if in_use is None else max(first, min(index, in_use))

    @property
    def _may_hold(self) -> bool:
        """Whether there is room to keep more of the log for followers that catch up."""
        latest = self._store.latest
        store_bytes = 0 if latest is None else latest.size_bytes
        held_bytes_max = max(HELD_LOGS * self._config.snapshot_log_bytes, store_bytes)
        return self._held_bytes <= held_bytes_max and self._reserves.has_room

    async def _let_go(self) -> None:
        """No follower needs the log that was held for it."""
        self._held_bytes = 0
        self.shorten_log()
        await self.collect_garbage()

    async def prepare_segment(self) -> None:
        """Make the journal's next file before it is needed."""
        self.is_preparing = True
        try:
            await run_to_end(self._disk, self._journal.prepare_segment)
        except OSError as error:
            self._reserves.refused(error)
        finally:
            self.is_preparing = False
