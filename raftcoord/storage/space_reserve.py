"""Room on the disk that a replica holds for what must not fail: its next snapshot, and files of its journal.

A reserve is a file without contents. If the disk has no room for a write, as much of the file as the write
needs is given up, and the write is repeated. `Reserves` makes the files whole again later.

Invariants:
  1. Only what the disk refused for want of room is tried again. A failed sync never is.
  2. A reserve serves one purpose: a snapshot cannot take the room of the journal.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import threading
from collections.abc import Callable
from typing import Final, TypeVar

from raftcoord.runtime import Clock, Disk, File
from raftcoord.runtime.disk import run_to_end

NO_SPACE_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
RETRY_S: Final = 1.0
JOURNAL_FILES: Final = 2  # for which there is a reserve
_STEP_BYTES: Final = 1024 * 1024  # given up at least

_T = TypeVar("_T")
logger = logging.getLogger(__name__)


def is_out_of_space(error: BaseException | None) -> bool:
    """Whether the cause of a failure is a disk that has no room."""
    while error is not None:
        if isinstance(error, OSError) and error.errno in NO_SPACE_ERRNOS:
            return True
        error = error.__cause__
    return False


class Reserve:
    """One file. Its methods may run in any thread.

    Attributes:
        size_bytes: how much is held, as far as this process knows; 0 at first.
        is_written: whether the file system reserves no room, so that the file had to be written.
    """

    def __init__(self, disk: Disk, path: str) -> None:
        self._disk, self._path = disk, path
        self._lock = threading.Lock()
        self.size_bytes = 0
        self._is_in_use = self.is_written = False

    def __repr__(self) -> str:
        return f"<Reserve {self._path!r} bytes={self.size_bytes}>"

    def allocate(self, size_bytes: int) -> None:
        """Hold this much, not more. Raises OSError; what was held before is then held still."""
        with self._lock, contextlib.closing(self._open()) as file:
            try:
                if file.size() > size_bytes:
                    file.resize(size_bytes)
                # Also if it has this size: an older release may have left a file that takes no place.
                self.is_written = not file.resize(size_bytes) or self.is_written
                self._is_in_use = False
            finally:
                self.size_bytes = file.size()

    def _open(self) -> File:
        return self._disk.open(self._path, create=not self._disk.exists(self._path))

    def release(self, needed_bytes: int) -> bool:
        """Leave so much to others, or all there is. Return False if there is nothing."""
        with self._lock:
            try:
                if not self._disk.exists(self._path):
                    return False
                with contextlib.closing(self._disk.open(self._path)) as file:
                    held_bytes = file.size()
                    self.size_bytes = max(0, held_bytes - max(needed_bytes, _STEP_BYTES))
                    file.resize(self.size_bytes)
            except OSError as error:
                logger.warning("reserve_failed path=%s error=%s", self._path, error)
                return False
        if not self._is_in_use:
            logger.warning("reserve_used path=%s held_bytes=%d", self._path, held_bytes)
        self._is_in_use = True
        return held_bytes > 0

    def run_with_reserve(self, work: Callable[[], _T], needed_bytes: int = 0) -> _T:
        """Do disk work that may need room: that of the reserve, if the disk has no other."""
        while True:
            try:
                return work()
            except OSError as error:
                if error.errno not in NO_SPACE_ERRNOS or not self.release(needed_bytes):
                    raise


def journal_reserve(disk: Disk, data_dir: str) -> Reserve:
    """Return the reserve for the journal of the replica with this folder."""
    return Reserve(disk, f"{data_dir}/journal.reserve")


class ReservedFile:
    """A file whose writes may use a reserve."""

    __slots__ = ("_file", "_reserve", "close", "pread", "resize", "size", "sync")

    def __init__(self, file: File, reserve: Reserve) -> None:
        self._file, self._reserve = file, reserve
        self.pread, self.sync, self.size, self.resize = file.pread, file.sync, file.size, file.resize
        self.close = file.close

    def __repr__(self) -> str:
        return f"<ReservedFile {self._file!r}>"

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        """See `File.pwrite`."""
        try:
            self._file.pwrite(data, offset)
        except OSError as error:
            if error.errno not in NO_SPACE_ERRNOS:
                raise
            self._reserve.run_with_reserve(lambda: self._file.pwrite(data, offset), len(data))


class ReservedDisk:
    """A disk whose writes may use a reserve."""

    def __init__(self, disk: Disk, reserve: Reserve) -> None:
        self._disk, self._reserve = disk, reserve
        self.exists, self.list_directory = disk.exists, disk.list_directory
        self.open_direct, self.place = disk.open_direct, disk.place
        self.remove, self.sync_directory, self.lock = disk.remove, disk.sync_directory, disk.lock

    def __repr__(self) -> str:
        return f"<ReservedDisk {self._disk!r} {self._reserve!r}>"

    def open(self, path: str, *, create: bool = False) -> ReservedFile:
        """See `Disk.open`."""
        file = self._reserve.run_with_reserve(lambda: self._disk.open(path, create=create))
        return ReservedFile(file, self._reserve)

    def make_directory(self, path: str) -> None:
        """See `Disk.make_directory`."""
        self._reserve.run_with_reserve(lambda: self._disk.make_directory(path))

    def rename(self, source: str, target: str) -> None:
        """See `Disk.rename`."""
        self._reserve.run_with_reserve(lambda: self._disk.rename(source, target))

    async def run(self, function: Callable[[], _T]) -> _T:
        """See `Disk.run`."""
        return await self._disk.run(function)


class Reserves:
    """The reserves of one replica, which follow the size of its store.

    Attributes:
        has_room: whether the disk had room for them when they were made last. If not, others fill the disk,
            or the store has become too large for it.
    """

    def __init__(self, *, disk: Disk, clock: Clock, data_dir: str, segment_bytes: int) -> None:
        self._disk, self._clock = disk, clock
        self.journal = journal_reserve(disk, data_dir)
        self.snapshot = Reserve(disk, f"{data_dir}/snapshot.reserve")
        self._journal_bytes = JOURNAL_FILES * segment_bytes
        self._step_bytes = segment_bytes // 4
        self._retry_at = 0.0
        self._is_busy = self._has_warned = False
        self.has_room = True

    def __repr__(self) -> str:
        return f"<Reserves has_room={self.has_room} {self.journal!r} {self.snapshot!r}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether the room for the journal is held, and nothing is being made."""
        is_whole = self.journal.size_bytes == self._journal_bytes
        return is_whole and self.has_room and not self._is_busy

    @property
    def can_retry(self) -> bool:
        """Whether the disk has room, or it was refused so long ago that a try makes sense."""
        return self.has_room or self._clock.now() >= self._retry_at

    def needs_resize(self, snapshot_bytes: int) -> bool:
        """Whether to run `follow`: a reserve is too small, or far too large.

        Args:
            snapshot_bytes: the largest size that the next snapshot can have.
        """
        if self._is_busy or not self.can_retry:
            return False
        held_bytes = self.snapshot.size_bytes
        is_right = snapshot_bytes <= held_bytes <= 2 * snapshot_bytes + 2 * self._step_bytes
        return not (self.has_room and is_right and self.journal.size_bytes == self._journal_bytes)

    async def resize(self, snapshot_bytes: int) -> None:
        """Make the reserves as large as they should be. Raises OSError if the disk fails otherwise."""
        self._is_busy = True
        try:
            await run_to_end(self._disk, lambda: self._allocate(snapshot_bytes))
        except OSError as error:
            if error.errno not in NO_SPACE_ERRNOS:
                raise
            self.on_disk_full(error)
        else:
            if not self.has_room:
                logger.info("disk_has_room reserves=%r", self)
            if self.journal.is_written and not self._has_warned:
                self._has_warned = True
                logger.warning(
                    "reserve_written text=%r",
                    "the file system reserves no room, so the reserves are written; if it takes snapshots of "
                    "them, these keep the room, which cannot be checked",
                )
            self.has_room = True
        finally:
            self._is_busy = False

    def _allocate(self, snapshot_bytes: int) -> None:
        self.journal.allocate(self._journal_bytes)
        # A quarter more, so that it need not be made anew with every entry.
        self.snapshot.allocate(snapshot_bytes + snapshot_bytes // 4 + self._step_bytes)

    def on_disk_full(self, error: BaseException) -> None:
        """The disk had no room for something: the leader must know."""
        if self.has_room:
            logger.warning("disk_is_full error=%r", str(error))
        self.has_room = False
        self._retry_at = self._clock.now() + RETRY_S


async def wait_for_space(disk: Disk, data_dir: str, segment_bytes: int) -> None:
    """Return when a replica that found no room on its disk can be started again."""
    reserve = journal_reserve(disk, data_dir)

    def hold() -> None:
        disk.make_directory(data_dir)
        reserve.allocate(JOURNAL_FILES * segment_bytes)

    while True:
        await asyncio.sleep(RETRY_S)
        try:
            await disk.run(hold)
        except OSError as error:
            if error.errno in NO_SPACE_ERRNOS:
                continue
        return  # if the disk fails otherwise, the start will say how
