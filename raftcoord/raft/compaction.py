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
from raftcoord.storage.journal.synced_mark import SyncedBatch, SyncedMark
from raftcoord.storage.snapshot.store import SnapshotFailed, SnapshotStore
from raftcoord.storage.space_reserve import RETRY_S, Reserves, is_out_of_space

ENTRY_OVERHEAD_BYTES: Final = 100  # what an entry takes in memory beside its command
RETAINED_LOG_FACTOR: Final = (
    4  # times `snapshot_log_bytes` are kept for followers that catch up, or the store's size
)
RETRY_S_MAX: Final = 60.0  # between two tries to write a snapshot while the disk has no room
SYNCED_MARK_IDLE_S: Final = 0.1  # without a write
STARTUP_DELAY_BYTES_PER_S: Final = (
    40 * 1024 * 1024
)  # of the newest snapshot, until the first one after a start
STARTUP_LOG_FACTOR: Final = 2  # times the usual log: so much does not wait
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
        membership_log: MembershipLog,
        state_machine: StateMachine,
        reserves: Reserves,
        snapshot_in_use: Callable[[], int | None],
        spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
    ) -> None:
        self._config, self._disk, self._clock = config, runtime.disk, runtime.clock
        self._store, self._journal, self._membership_log = store, journal, membership_log
        self._state_machine = state_machine
        self._reserves, self._snapshot_in_use, self._spawn = reserves, snapshot_in_use, spawn
        self._retained_bytes = 0  # the log that is kept only for followers which catch up
        self._task: asyncio.Task[None] | None = None
        self._retry_at, self._delay_s = 0.0, RETRY_S
        self._awaited_index = 0
        self._mark = SyncedMark(runtime.disk, config.data_dir)
        self._last_batch = self._marked_batch = 0
        self._mark_at = 0.0
        self._has_caught_up = asyncio.Event()
        self.last_error: str | None = None
        self.bytes_since_snapshot = 0
        self.is_preparing = False
        latest = store.latest
        self.snapshot_index = 0 if latest is None else latest.index
        delay_s = 0.0 if latest is None else latest.size_bytes / STARTUP_DELAY_BYTES_PER_S
        self._deferred_until = runtime.clock.now() + delay_s
        self.snapshots_written = 0
        self.snapshot_total_s = 0.0

    def __repr__(self) -> str:
        return f"<Compaction snapshot_index={self.snapshot_index} bytes_since={self.bytes_since_snapshot}>"

    def on_snapshot_installed(self, index: int) -> None:
        """A snapshot from the leader has replaced the state."""
        self.snapshot_index = index
        self.bytes_since_snapshot = 0

    def written_index(self) -> int:
        """Return the index of the snapshot that was asked for. Raises RequestImpossible if it had no room."""
        if self.last_error is not None:
            raise RequestImpossible(self.last_error)
        return self.snapshot_index

    @property
    def is_due(self) -> bool:
        """Whether enough entries were applied since the last snapshot: fewer if the disk has no room."""
        config, entries = self._config, self._journal.applied_index - self.snapshot_index
        if not self._reserves.has_room and self.bytes_since_snapshot >= config.segment_bytes // 2:
            return True
        if self.bytes_since_snapshot < config.snapshot_log_bytes and entries < config.snapshot_log_entries:
            return False
        return (
            self._clock.now() >= self._deferred_until
            or self.bytes_since_snapshot >= STARTUP_LOG_FACTOR * config.snapshot_log_bytes
            or entries >= STARTUP_LOG_FACTOR * config.snapshot_log_entries
        )

    @property
    def is_at_rest(self) -> bool:
        """Whether the newest snapshot is recent, the log begins where that allows it to, and none is held."""
        is_short = self._journal.first_index >= self._first_index_to_keep(self.snapshot_index)
        return not (self.is_due or self.is_preparing or self._retained_bytes) and is_short

    def start_due_work(self, *, may_write: bool) -> None:
        """Begin background work that is due, a snapshot only if `may_write`; called once per heartbeat."""
        if self._journal.applied_index >= self._awaited_index:
            self._has_caught_up.set()
        self._mark_when_idle()
        self._journal.set_cluster_version(self._state_machine.version)
        if self._journal.needs_segment and not self.is_preparing and self._reserves.can_retry:
            self._spawn(self.prepare_segment())
        if self._retained_bytes and not self._is_writing and self._snapshot_in_use() is None:
            self._spawn(self._release_retained_log())
        may_try = self._reserves.has_room or self._clock.now() >= self._retry_at
        if may_write and self.is_due and may_try:
            self.start_snapshot()
        latest = self._store.latest
        next_bytes = self.bytes_since_snapshot + (0 if latest is None else latest.size_bytes)
        if not self._is_writing and self._reserves.needs_resize(next_bytes):
            self._spawn(self._reserves.resize(next_bytes))

    def _mark_when_idle(self) -> None:
        """Begin to note how far the journal is synced, if nothing was written for a while."""
        now, last_batch = self._clock.now(), self._journal.synced.number
        if last_batch != self._last_batch:
            self._last_batch, self._mark_at = last_batch, now + SYNCED_MARK_IDLE_S
        elif last_batch != self._marked_batch and now >= self._mark_at:
            self._marked_batch = last_batch
            self._spawn(self._write_mark(self._journal.synced))

    async def _write_mark(self, synced: SyncedBatch) -> None:
        with contextlib.suppress(OSError):  # an older one proves less, and no more
            await run_to_end(self._disk, partial(self._mark.write, synced))

    @property
    def _is_writing(self) -> bool:
        return self._task is not None and not self._task.done()

    def start_snapshot(self) -> asyncio.Task[None]:
        """Begin to write a snapshot, unless one is being written; return its task."""
        if self._task is None or self._task.done():
            self._task = self._spawn(self.take_snapshot())
        return self._task

    async def rewrite_from_memory(self) -> bool:
        """Write state and log anew from memory, because one of their files is damaged.

        Returns False if there was no room for that.
        """
        while self._task is not None and not self._task.done():
            await asyncio.wait([self._task])
        self._task = self._spawn(self.take_snapshot(overwrite=True))
        await asyncio.wait([self._task])
        self._journal.abandon_active_segment()
        await self.prepare_segment()
        if self.last_error is not None or not self._journal.rewrite():
            return False
        self._journal.sync()
        await self.collect_garbage()
        return True

    async def take_snapshot(self, *, overwrite: bool = False) -> None:
        """Write a snapshot of the present state, then compact the log. Only one may run at a time.

        Args:
            anew: also if there is one of this state, whose file is damaged.
        """
        await self._wait_for_apply()
        index = self._journal.applied_index
        if index < self.snapshot_index + (not overwrite) or index < self._journal.first_index:
            return
        term = self._journal.term_at(index)
        started_at = self._clock.now()
        slices = self._state_machine.begin_snapshot()
        bytes_since, self.bytes_since_snapshot = self.bytes_since_snapshot, 0
        try:
            await self._store.write(
                index, term, slices, self._membership_log.encoded_at(index), overwrite=overwrite
            )
        except SnapshotFailed as error:
            if not is_out_of_space(error):
                raise
            self.bytes_since_snapshot += bytes_since
            # Each try writes as much as fits: on a large store not every second.
            self.last_error, self._retry_at = str(error), self._clock.now() + self._delay_s
            self._delay_s = min(2 * self._delay_s, RETRY_S_MAX)
            self._reserves.on_disk_full(error)
            return
        self.last_error, self._delay_s = None, RETRY_S
        if self._retained_bytes or self._snapshot_in_use() is not None:
            self._retained_bytes += bytes_since + ENTRY_OVERHEAD_BYTES * (index - self.snapshot_index)
        if index > self.snapshot_index:  # else a newer snapshot from the leader was installed meanwhile
            self.snapshot_index = index
            self._membership_log.on_snapshot_written(index)
            self.compact_log()
            if not self._can_retain_log:  # nothing is held now: begin anew
                self._retained_bytes = 0
        self.snapshots_written += 1
        self.snapshot_total_s += self._clock.now() - started_at
        logger.info("snapshot_written index=%d seconds=%.3f", index, self._clock.now() - started_at)
        await self.collect_garbage()

    async def _wait_for_apply(self) -> None:
        """Wait for the entries that are known to be committed now (invariant 5)."""
        self._awaited_index = self._journal.commit_index
        if self._journal.applied_index < self._awaited_index:
            self._has_caught_up.clear()
            await self._has_caught_up.wait()

    async def collect_garbage(self) -> None:
        """Remove the files of the journal that are not needed any more."""
        await run_to_end(self._disk, self._journal.collect_garbage)

    def compact_log(self) -> None:
        """Forget what the newest snapshot covers and no follower is likely to ask for."""
        self._journal.compact_to(self._first_index_to_keep(self.snapshot_index))

    def _first_index_to_keep(self, snapshot_index: int) -> int:
        log, first = self._journal.entries, self._journal.first_index
        position, kept_bytes = snapshot_index - first, 0
        while position > 0 and kept_bytes < self._config.trailing_log_bytes:
            position -= 1
            kept_bytes += len(log[position][0]) + ENTRY_OVERHEAD_BYTES
        in_use = self._snapshot_in_use() if self._can_retain_log else None
        index: int = first + position
        return index if in_use is None else max(first, min(index, in_use))

    @property
    def _can_retain_log(self) -> bool:
        """Whether there is room to keep more of the log for followers that catch up."""
        latest = self._store.latest
        store_bytes = 0 if latest is None else latest.size_bytes
        held_bytes_max = max(RETAINED_LOG_FACTOR * self._config.snapshot_log_bytes, store_bytes)
        return self._retained_bytes <= held_bytes_max and self._reserves.has_room

    async def _release_retained_log(self) -> None:
        """No follower needs the log that was held for it."""
        self._retained_bytes = 0
        self.compact_log()
        await self.collect_garbage()

    async def prepare_segment(self) -> None:
        """Make the journal's next file before it is needed."""
        self.is_preparing = True
        try:
            await run_to_end(self._disk, self._journal.prepare_segment)
        except OSError as error:
            self._reserves.on_disk_full(error)
        finally:
            self.is_preparing = False
