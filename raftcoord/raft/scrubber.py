"""The disk scrubber: periodically rereads a replica's files to find corruption before recovery needs them.

Disks corrupt data silently, and ordinary reads would be served from the intact page cache, so the scrubber
bypasses the cache.

Invariants:
  1. Scrubbing is throttled so that it does not delay writes: at most `BYTES_PER_S`, one piece at a time.
  2. A file counts as corrupt or missing only after three failed reads. The snapshot and log are then
     rewritten from memory.
  3. A replica that restarts daily is still scrubbed: the first round does not wait a full day.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from typing import Any, Final, TypeVar

from raftcoord.raft.compaction import Compaction
from raftcoord.raft.interface import EngineConfig
from raftcoord.raft.mark_writer import MarkWriter
from raftcoord.raft.startup import RecoveredState
from raftcoord.runtime import Runtime
from raftcoord.runtime.disk import run_to_end
from raftcoord.storage.bad_sectors import BadSectorReader, ReadableFile
from raftcoord.storage.journal.segment import check_segment, segment_name
from raftcoord.storage.journal.synced_mark import check_mark
from raftcoord.storage.metadata_file import MetadataFile, parse_fields
from raftcoord.storage.snapshot.file_format import read_chunks

BYTES_PER_S: Final = 4 * 1024 * 1024
PIECE_BYTES: Final = 128 * 1024
READ_ATTEMPTS: Final = 3
REWRITE_RETRY_S: Final = 60.0  # between rewrites of a snapshot that followers reject
EARLY_SCRUB_S: Final = 3600.0  # delay before the first round, and after a failed rewrite
_REJECTED: Final = "a follower rejected the snapshot"
_REFUSED: Final = f"{_REJECTED} as corrupt; set heal = on to rewrite it automatically"
_T = TypeVar("_T")

logger = logging.getLogger(__name__)


class Scrubber:
    """Verifies the files in one replica's data directory, and rewrites corrupt ones.

    Args:
        spawn: runs a coroutine as an engine task.

    Attributes:
        rounds: the number of completed rounds.
        corruptions: the number of corrupt files found.
    """

    def __init__(
        self,
        config: EngineConfig,
        runtime: Runtime,
        recovered: RecoveredState,
        compaction: Compaction,
        mark: MarkWriter,
        spawn: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        self._disk, self._clock = runtime.disk, runtime.clock
        self._recovered, self._mark = recovered, mark
        self._directory, self._store, self._journal = recovered.directory, recovered.store, recovered.journal
        self._compaction, self._spawn = compaction, spawn
        self._interval_s, self._may_heal = config.scrub_every_s, config.heal
        self._next_at = self._clock.now() + min(self._interval_s, EARLY_SCRUB_S)
        self._rewrite_at = 0.0
        self._refused_index = 0  # index of a rejected snapshot that still needs rewriting
        self._is_scrubbing = self._is_rewriting = False
        self.rounds = self.corruptions = 0
        self.unrepaired = ""  # corruption that is still on disk, for `status`
        self._ended_at: float | None = None

    def __repr__(self) -> str:
        return (
            f"<Scrubber rounds={self.rounds} corruptions={self.corruptions} "
            f"scrubbing={self._is_scrubbing} rewriting={self._is_rewriting}>"
        )

    @property
    def last_scrub_age_s(self) -> float | None:
        """The time since the last round ended; None before the first."""
        return None if self._ended_at is None else self._clock.now() - self._ended_at

    def start_due_work(self, *, refused_index: int) -> None:
        """Start a round or a rewrite if one is due. Called every heartbeat while a snapshot may be written.

        Args:
            refused_index: the index of a snapshot that a follower rejected since the last call, or 0.
        """
        now, latest = self._clock.now(), self._store.latest
        self._refused_index = max(self._refused_index, refused_index)
        is_refused = latest is not None and self._refused_index >= latest.index
        if is_refused and not self._is_rewriting and now >= self._rewrite_at:
            self._rewrite_at = now + REWRITE_RETRY_S
            if self._may_heal:
                self._is_rewriting = True
                self._spawn(self._rewrite_refused_snapshot())
            else:
                logger.error("snapshot_refused index=%d text=%r", self._refused_index, _REFUSED)
                self._refused_index, self.unrepaired = 0, _REJECTED
        if self._interval_s and not self._is_scrubbing and now >= self._next_at:
            self._is_scrubbing = True
            self._spawn(self._scrub())

    async def _rewrite_refused_snapshot(self) -> None:
        await self._rewrite(_REJECTED)

    async def _rewrite(self, reason: str) -> bool:
        """Rewrite the snapshot and the log from memory. Return False if the disk is too full."""
        self._is_rewriting = True
        is_done = await self._compaction.rewrite_from_memory()
        self._is_rewriting, self.unrepaired = False, "" if is_done else reason
        if is_done:
            self._refused_index = 0
            logger.warning("files_written_anew folder=%s why=%s", self._directory.path, reason)
        return is_done

    async def _scrub(self) -> None:
        """Run one round: verify every file, and rewrite corrupt ones if healing is enabled."""
        problem, metadata_files = None, self._metadata_files()
        for path, read in tuple(self._files()):
            corruption = await self._check_file(path, read)
            if corruption is not None:
                self.corruptions += 1
                logger.error("damage_found path=%s problem=%s", path, corruption)
                if path not in metadata_files or not self._may_heal:
                    problem = f"{path}: {corruption}"
                else:
                    metadata_files[path].rewrite()
                    logger.warning("file_written_anew path=%s", path)
        self.rounds += 1
        self._ended_at = self._clock.now()
        pause_s = self._interval_s
        if problem is None or not self._may_heal:
            self.unrepaired = problem or ""
        elif not await self._rewrite(problem):
            pause_s = min(pause_s, EARLY_SCRUB_S)
        self._is_scrubbing, self._next_at = False, self._clock.now() + pause_s

    def _metadata_files(self) -> dict[str, MetadataFile]:
        """Return the files that should exist beside the journal and the snapshot, by path."""
        files: list[MetadataFile] = [self._directory, self._recovered.boot_history, self._mark]
        if self._recovered.vote_floor.durable_mark is not None:
            files.append(self._recovered.vote_floor)
        return {each.file_path: each for each in files}

    def _files(self) -> Iterator[tuple[str, Callable[[ReadableFile], Coroutine[Any, Any, None]]]]:
        """Yield each path with a coroutine function that verifies the file, raising ValueError if corrupt."""
        for path in self._metadata_files():
            parse = check_mark if path == self._mark.file_path else parse_fields
            yield path, partial(self._read_metadata_file, parse)
        latest = self._store.latest
        if latest is not None:
            yield latest.path, self._read_snapshot
        for number, end in self._journal.segment_ends():
            path = f"{self._directory.journal_directory}/{segment_name(number)}"
            yield path, partial(self._read_segment, number, end)

    async def _check_file(
        self, path: str, read: Callable[[ReadableFile], Coroutine[Any, Any, None]]
    ) -> str | None:
        """Describe the corruption in a file. Return None if the file is intact or has been deleted."""
        corruption = ""
        for _ in range(READ_ATTEMPTS):
            try:
                with contextlib.ExitStack() as opened:  # closes the file even if cancelled during the open
                    await read(await self._in_thread(partial(self._open, path, opened)))
                return None
            except (OSError, ValueError) as error:
                corruption = str(error)
        return corruption if path in dict(self._files()) else None  # compaction may have retired the file

    def _open(self, path: str, opened: contextlib.ExitStack) -> ReadableFile:
        return opened.enter_context(contextlib.closing(BadSectorReader(self._disk, path, is_direct=True)))

    async def _read_metadata_file(self, parse: Callable[[ReadableFile], object], file: ReadableFile) -> None:
        await self._in_thread(partial(parse, file))

    async def _read_snapshot(self, file: ReadableFile) -> None:
        chunks, size_bytes = read_chunks(file), 1
        while size_bytes:
            size_bytes = await self._in_thread(partial(_read_piece, chunks))
            await asyncio.sleep(size_bytes / BYTES_PER_S)

    async def _read_segment(self, number: int, end: int, file: ReadableFile) -> None:
        """Verify a journal segment up to offset `end`."""
        pieces = []
        for offset in range(0, file.size(), PIECE_BYTES):
            pieces.append(await self._in_thread(partial(file.pread, PIECE_BYTES, offset)))
            await asyncio.sleep(len(pieces[-1]) / BYTES_PER_S)
        steps, size_bytes = check_segment(b"".join(pieces), number, end), 1
        while size_bytes:
            size_bytes = await self._in_thread(partial(next, steps, 0))
            await asyncio.sleep(size_bytes / BYTES_PER_S)

    async def _in_thread(self, function: Callable[[], _T]) -> _T:
        return await run_to_end(self._disk, function)


def _read_piece(chunks: Iterator[bytes]) -> int:
    """Consume about `PIECE_BYTES` from `chunks` and return the byte count, which is 0 at the end."""
    size_bytes = 0
    for chunk in chunks:
        size_bytes += len(chunk)
        if size_bytes >= PIECE_BYTES:
            break
    return size_bytes
