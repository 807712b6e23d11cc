"""Log compaction (Raft, 7): writes snapshots, discards old entries, and maintains the journal's files.

Old journal files are deleted whole, and each snapshot is a new file, so nothing needs defragmentation.

Invariants:
  1. The log is compacted only up to a durable snapshot.
  2. Some entries before the snapshot are kept, so a slightly lagging follower gets entries rather than a
     whole snapshot. While a follower catches up from an older snapshot, the entries after that snapshot are
     retained too. Otherwise it would never catch up under steady writes.
  3. A snapshot has the configuration as of its last entry, even if the log has a later one.
  4. A failed snapshot leaves the log and the previous snapshot unchanged, and stops the replica. If the cause
     is a full disk, the snapshot is retried instead.
  5. A snapshot starts only after applying everything that was known to be committed when it was requested.
     Midway through the replay after a restart, the state may be much larger than at the end.
  6. After startup, clients take priority: the first snapshot is deferred for as long as a slow write of one
     would take, unless the log reaches twice its usual size or the disk is full.
  7. The log may grow to half the size of the latest snapshot, so write amplification does not grow with the
     store (thesis, 5.1.2). The numbers of entries and commands still bound the replay time after a restart.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any, Final

from raftcoord.members.membership_log import MembershipLog
from raftcoord.protocol.errors import RequestImpossible
from raftcoord.raft.interface import EngineConfig, StateMachine
from raftcoord.runtime import Runtime
from raftcoord.runtime.disk import run_to_end
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.snapshot.store import SnapshotFailed, SnapshotStore
from raftcoord.storage.space_reserve import RETRY_S, Reserves, is_out_of_space

ENTRY_OVERHEAD_BYTES: Final = 100  # memory per entry, in addition to its command
SNAPSHOT_TO_LOG_RATIO: Final = 2  # invariant 7
# A log beyond `snapshot_log_bytes` holds at most this many commands: about as many as fit into the default.
REPLAYED_COMMANDS_MAX: Final = 2_000_000
# The log retained for lagging followers is limited to this many times `snapshot_log_bytes`, or to the size of
# the latest snapshot if that is larger.
RETAINED_LOG_FACTOR: Final = 4
RETRY_S_MAX: Final = 60.0  # longest backoff between snapshot attempts on a full disk
# The latest snapshot's size divided by this rate is the startup delay of invariant 6.
STARTUP_DELAY_BYTES_PER_S: Final = 40 * 1024 * 1024
STARTUP_LOG_FACTOR: Final = 2  # a log this many times its usual size ends the startup delay
logger = logging.getLogger(__name__)


class Compaction:
    """Schedules and writes snapshots, compacts the log, and runs the journal's background work.

    Args:
        snapshot_in_use: returns the index of the oldest snapshot that a follower is catching up from.
        spawn: runs a coroutine as an engine task, in which an exception stops the engine.

    Attributes:
        bytes_since_snapshot: the size of the entries applied since the last snapshot started. The applier
            adds to it.
        snapshot_index: the last index that the latest snapshot covers.
        last_error: why the last snapshot failed, if the disk was full; otherwise None.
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
        self._config = config
        self._disk = runtime.disk
        self._clock = runtime.clock
        self._store = store
        self._journal = journal
        self._membership_log = membership_log
        self._state_machine = state_machine
        self._reserves = reserves
        self._snapshot_in_use = snapshot_in_use
        self._spawn = spawn
        self._retained_bytes = 0  # log kept only for lagging followers
        self._task: asyncio.Task[None] | None = None
        self._retry_at, self._delay_s = 0.0, RETRY_S
        self._awaited_index = 0
        self._has_caught_up = asyncio.Event()
        self.last_error: str | None = None
        self.bytes_since_snapshot = 0
        self._commands_at_snapshot = state_machine.commands_applied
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
        """Record that a snapshot from the leader has replaced the state."""
        self.snapshot_index = index
        self.last_error = None
        self.bytes_since_snapshot = 0
        self._commands_at_snapshot = self._state_machine.commands_applied

    def written_index(self) -> int:
        """Return the latest snapshot's index. Raises RequestImpossible if the last attempt hit a full
        disk.
        """
        if self.last_error is not None:
            raise RequestImpossible(self.last_error)
        return self.snapshot_index

    @property
    def is_due(self) -> bool:
        """Whether the log has grown enough for a snapshot. The threshold is lower on a full disk."""
        if not self._reserves.has_room and self.bytes_since_snapshot >= self._config.segment_bytes // 2:
            return True
        return self._has_log_reached(1) and (
            self._clock.now() >= self._deferred_until or self._has_log_reached(STARTUP_LOG_FACTOR)
        )

    def _has_log_reached(self, factor: int) -> bool:
        """Whether the log since the latest snapshot has reached `factor` times its usual size."""
        config, size_bytes = self._config, self.bytes_since_snapshot
        if self._journal.applied_index - self.snapshot_index >= factor * config.snapshot_log_entries:
            return True
        if size_bytes < factor * config.snapshot_log_bytes:
            return False
        latest = self._store.latest
        commands = self._state_machine.commands_applied - self._commands_at_snapshot
        return (
            latest is None
            or SNAPSHOT_TO_LOG_RATIO * size_bytes >= factor * latest.size_bytes
            or commands >= factor * REPLAYED_COMMANDS_MAX
        )

    @property
    def is_at_rest(self) -> bool:
        """Whether no snapshot or segment is pending, and the log is fully compacted."""
        is_short = self._journal.first_index >= self._first_index_to_keep(self.snapshot_index)
        return not (self.is_due or self.is_preparing or self._retained_bytes) and is_short

    def start_due_work(self, *, may_write: bool) -> None:
        """Start any background work that is due; a snapshot only if `may_write`. Called every heartbeat."""
        if self._journal.applied_index >= self._awaited_index:
            self._has_caught_up.set()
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

    @property
    def _is_writing(self) -> bool:
        return self._task is not None and not self._task.done()

    def start_snapshot(self) -> asyncio.Task[None]:
        """Start a snapshot unless one is in progress, and return its task."""
        if self._task is None or self._task.done():
            self._task = self._spawn(self.take_snapshot())
        return self._task

    async def rewrite_from_memory(self) -> bool:
        """Replace corrupt files by rewriting the snapshot and the log from memory.

        Returns False if there is not enough disk space.
        """
        while self._task is not None and not self._task.done():
            await asyncio.wait([self._task])
        self._task = self._spawn(self.take_snapshot(overwrite=True))
        await asyncio.wait([self._task])
        self._journal.abandon_active_segment()
        await self.prepare_segment()
        # Without a new segment, the only copy of the log would go into a file that may be corrupt or deleted.
        lacks_segment = self._journal.needs_segment and not self._reserves.has_room
        if lacks_segment or self.last_error is not None or not self._journal.rewrite():
            return False
        self._journal.sync()
        await self.collect_garbage()
        return True

    async def take_snapshot(self, *, overwrite: bool = False) -> None:
        """Snapshot the current state, then compact the log. Calls must not overlap.

        Args:
            overwrite: write even if a snapshot of this index exists, because its file is corrupt.
        """
        await self._wait_for_apply()
        index = self._journal.applied_index
        if index < self.snapshot_index + (not overwrite) or index < self._journal.first_index:
            return
        term = self._journal.term_at(index)
        started_at = self._clock.now()
        slices = self._state_machine.begin_snapshot()
        bytes_since, self.bytes_since_snapshot = self.bytes_since_snapshot, 0
        commands = self._state_machine.commands_applied
        try:
            # Store the configuration as of `index` (invariant 3). A later one may be uncommitted, and if a
            # new leader truncated its entry, the snapshot would bring it back.
            await self._store.write(
                index, term, slices, self._membership_log.encoded_at(index), overwrite=overwrite
            )
        except SnapshotFailed as error:
            if not is_out_of_space(error):
                raise
            self.bytes_since_snapshot += bytes_since
            # Each attempt fills the remaining space, which is costly for a large store, so back off.
            self.last_error, self._retry_at = str(error), self._clock.now() + self._delay_s
            self._delay_s = min(2 * self._delay_s, RETRY_S_MAX)
            self._reserves.on_disk_full(error)
            return
        self.last_error, self._delay_s = None, RETRY_S
        self._commands_at_snapshot = max(self._commands_at_snapshot, commands)
        if self._retained_bytes or self._snapshot_in_use() is not None:
            self._retained_bytes += bytes_since + ENTRY_OVERHEAD_BYTES * (index - self.snapshot_index)
        if index > self.snapshot_index:  # unless the leader sent a newer snapshot during the write
            self.snapshot_index = index
            # The order matters (invariant 1). Compacting before the snapshot is durable would let a crash
            # lose both copies, and compaction may discard the latest membership entry.
            self._membership_log.on_snapshot_written(index)
            self.compact_log()
            if not self._can_retain_log:  # the retained log was just dropped
                self._retained_bytes = 0
        self.snapshots_written += 1
        self.snapshot_total_s += self._clock.now() - started_at
        logger.info("snapshot_written index=%d seconds=%.3f", index, self._clock.now() - started_at)
        await self.collect_garbage()

    async def _wait_for_apply(self) -> None:
        """Wait until everything that is known to be committed now is applied (invariant 5)."""
        self._awaited_index = self._journal.commit_index
        if self._journal.applied_index < self._awaited_index:
            self._has_caught_up.clear()
            await self._has_caught_up.wait()

    async def collect_garbage(self) -> None:
        """Delete the journal segments that are no longer needed."""
        await run_to_end(self._disk, self._journal.collect_garbage)

    def compact_log(self) -> None:
        """Discard entries that the latest snapshot covers and that no follower is likely to need."""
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
        """Whether the log retained for lagging followers is within its limit, and the disk is not full."""
        latest = self._store.latest
        store_bytes = 0 if latest is None else latest.size_bytes
        held_bytes_max = max(RETAINED_LOG_FACTOR * self._config.snapshot_log_bytes, store_bytes)
        return self._retained_bytes <= held_bytes_max and self._reserves.has_room

    async def _release_retained_log(self) -> None:
        """Discard the retained log once no follower needs it."""
        self._retained_bytes = 0
        self.compact_log()
        await self.collect_garbage()

    async def prepare_segment(self) -> None:
        """Create the journal's next segment file ahead of time."""
        self.is_preparing = True
        try:
            await run_to_end(self._disk, self._journal.prepare_segment)
        except OSError as error:
            self._reserves.on_disk_full(error)
        finally:
            self.is_preparing = False
