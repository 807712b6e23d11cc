"""Disk space reserves: keep WAL and snapshot writes working when the disk fills up.

A reserve is a preallocated ballast file. When a write fails with ENOSPC or EDQUOT, the reserve is shrunk by
what the write needs, and the write is retried. `Reserves` grows the files back later.

Invariants:
  1. Only operations that failed for lack of space are retried. A failed fsync never is.
  2. Each reserve has one purpose: a snapshot cannot use the journal's reserve.
"""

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
JOURNAL_FILES: Final = 2  # segments that the journal reserve covers
_STEP_BYTES: Final = 1024 * 1024  # the minimum released at a time

_T = TypeVar("_T")
logger = logging.getLogger(__name__)


def is_out_of_space(error: BaseException | None) -> bool:
    """Whether `error`, or any of its causes, is a full disk or an exceeded disk quota."""
    while error is not None:
        if isinstance(error, OSError) and error.errno in NO_SPACE_ERRNOS:
            return True
        error = error.__cause__
    return False


class Reserve:
    """One ballast file. Its methods are thread-safe.

    Attributes:
        size_bytes: the size of the file as last seen by this process; initially 0.
        is_written: the file system cannot preallocate, so the file was filled with data.
    """

    def __init__(self, disk: Disk, path: str) -> None:
        self._disk, self._path = disk, path
        self._lock = threading.Lock()
        self.size_bytes = 0
        self._is_in_use = self.is_written = False

    def __repr__(self) -> str:
        return f"<Reserve {self._path!r} bytes={self.size_bytes}>"

    def allocate(self, size_bytes: int) -> None:
        """Resize the reserve to `size_bytes`. If growing it raises OSError, it keeps its previous size."""
        with self._lock, contextlib.closing(self._open()) as file:
            try:
                if file.size() > size_bytes:
                    file.resize(size_bytes)
                # Even if the size is right: an older release may have left a sparse file.
                self.is_written = not file.resize(size_bytes) or self.is_written
                self._is_in_use = False
            finally:
                self.size_bytes = file.size()

    def _open(self) -> File:
        return self._disk.open(self._path, create=not self._disk.exists(self._path))

    def release(self, needed_bytes: int) -> bool:
        """Free at least `needed_bytes`, or all that is left. Return False if nothing could be freed."""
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
        """Call `work`, releasing reserved space and retrying for as long as the disk is full."""
        while True:
            try:
                return work()
            except OSError as error:
                if error.errno not in NO_SPACE_ERRNOS or not self.release(needed_bytes):
                    raise


def journal_reserve(disk: Disk, data_dir: str) -> Reserve:
    """Return the journal reserve of a data directory."""
    return Reserve(disk, f"{data_dir}/journal.reserve")


class ReservedFile:
    """A `File` whose writes fall back on a reserve when the disk is full."""

    __slots__ = ("_file", "_reserve", "close", "pread", "resize", "size", "sync")

    def __init__(self, file: File, reserve: Reserve) -> None:
        self._file, self._reserve = file, reserve
        self.pread, self.sync, self.size, self.resize = file.pread, file.sync, file.size, file.resize
        self.close = file.close

    def __repr__(self) -> str:
        return f"<ReservedFile {self._file!r}>"

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        try:
            self._file.pwrite(data, offset)
        except OSError as error:
            if error.errno not in NO_SPACE_ERRNOS:
                raise
            self._reserve.run_with_reserve(lambda: self._file.pwrite(data, offset), len(data))


class ReservedDisk:
    """A `Disk` whose writes fall back on a reserve when it is full."""

    def __init__(self, disk: Disk, reserve: Reserve) -> None:
        self._disk, self._reserve = disk, reserve
        self.exists, self.list_directory = disk.exists, disk.list_directory
        self.open_direct, self.place = disk.open_direct, disk.place
        self.link, self.free_bytes = disk.link, disk.free_bytes
        self.remove, self.sync_directory, self.lock = disk.remove, disk.sync_directory, disk.lock

    def __repr__(self) -> str:
        return f"<ReservedDisk {self._disk!r} {self._reserve!r}>"

    def open(self, path: str, *, create: bool = False) -> ReservedFile:
        file = self._reserve.run_with_reserve(lambda: self._disk.open(path, create=create))
        return ReservedFile(file, self._reserve)

    def make_directory(self, path: str) -> None:
        self._reserve.run_with_reserve(lambda: self._disk.make_directory(path))

    def rename(self, source: str, target: str) -> None:
        self._reserve.run_with_reserve(lambda: self._disk.rename(source, target))

    async def run(self, function: Callable[[], _T], *, is_urgent: bool = False) -> _T:
        return await self._disk.run(function, is_urgent=is_urgent)


class Reserves:
    """A replica's journal and snapshot reserves. The snapshot reserve tracks the size of the store.

    Attributes:
        has_room: whether the reserves fitted when they were last allocated. If not, other processes have
            filled the disk, or the store has outgrown it.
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
        """Whether the journal reserve is fully allocated, and no resize is in progress."""
        is_whole = self.journal.size_bytes == self._journal_bytes
        return is_whole and self.has_room and not self._is_busy

    @property
    def can_retry(self) -> bool:
        """Whether the disk has space, or `RETRY_S` has passed since it was last found full."""
        return self.has_room or self._clock.now() >= self._retry_at

    def needs_resize(self, snapshot_bytes: int) -> bool:
        """Whether `resize` is due: a reserve is too small, or far too large.

        Args:
            snapshot_bytes: an upper bound for the size of the next snapshot.
        """
        if self._is_busy or not self.can_retry:
            return False
        held_bytes = self.snapshot.size_bytes
        is_right = snapshot_bytes <= held_bytes <= 2 * snapshot_bytes + 2 * self._step_bytes
        return not (self.has_room and is_right and self.journal.size_bytes == self._journal_bytes)

    async def resize(self, snapshot_bytes: int) -> None:
        """Resize both reserves. A full disk clears `has_room`; any other I/O error raises OSError."""
        self._is_busy = True
        try:
            await run_to_end(self._disk, lambda: self._allocate(snapshot_bytes))
        except OSError as error:
            if error.errno not in NO_SPACE_ERRNOS:
                raise
            self.on_disk_full(error)
        else:
            if not self.has_room:
                logger.info("disk_has_room reserves=%d", self.journal.size_bytes + self.snapshot.size_bytes)
            if self.journal.is_written and not self._has_warned:
                self._has_warned = True
                logger.warning(
                    "reserve_written text=%r",
                    "the file system cannot preallocate space, so the reserves were filled with "
                    "data; file system snapshots can pin that space, which raftcoord cannot detect",
                )
            self.has_room = True
        finally:
            self._is_busy = False

    def _allocate(self, snapshot_bytes: int) -> None:
        self.journal.allocate(self._journal_bytes)
        # Add headroom, so that the file is not resized for every entry.
        self.snapshot.allocate(snapshot_bytes + snapshot_bytes // 4 + self._step_bytes)

    def on_disk_full(self, error: BaseException) -> None:
        """Record that a write failed for lack of space. `has_room` is reported to the leader."""
        if self.has_room:
            logger.warning("disk_is_full error=%r", str(error))
        self.has_room = False
        self._retry_at = self._clock.now() + RETRY_S


async def wait_for_space(disk: Disk, data_dir: str, segment_bytes: int) -> None:
    """Wait until a replica that stopped on a full disk has enough space to restart."""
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
        return  # the restart reports any other I/O error
