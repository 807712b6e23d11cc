"""Files and folders, with durability made explicit.

Invariants:
  1. Nothing is durable before `File.sync` (contents) and `Disk.sync_directory` (names) returned.
  2. Every failure is an OSError; nothing is retried here. After a failed sync the state of the file is
     unknown, so callers stop rather than try again.
  3. What root makes belongs to the owner of the folder that it is in. Else an administrator who starts a
     replica once, or takes a backup, would shut the service's user out.

Windows runs no replicas. There, this writes and reads backups.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import mmap
import os
import sys
from collections.abc import Callable
from typing import Final, NoReturn, Protocol, TypeVar

from raftcoord.runtime.file_lock import try_lock

_PAGE_BYTES: Final = 4096  # reads past the cache begin and end at multiples
_DIRECT_BYTES: Final = 128 * 1024  # read at a time, past the cache
_FILL_BYTES: Final = 1024 * 1024  # written at a time
_BLOCK_BYTES: Final = 512  # the unit of `st_blocks`, whatever the file system has
_SMALL_BYTES: Final = 64 * 1024  # some file systems store as much beside the name of a file
_LARGE_WRITE_BYTES: Final = 64 * 1024  # what snapshots and backups are written in is larger
_FILE_MODE: Final = 0o600  # they have all values; on many machines all users have one group
_DIRECTORY_MODE: Final = 0o700
_T = TypeVar("_T")
# Flags that not every system has. Without the first one, Windows would write two characters for a line end.
_O_BINARY: Final[int] = getattr(os, "O_BINARY", 0)
_O_DIRECT: Final[int] = getattr(os, "O_DIRECT", 0)
_O_DIRECTORY: Final[int] = getattr(os, "O_DIRECTORY", 0)
_O_NOFOLLOW: Final[int] = getattr(os, "O_NOFOLLOW", 0)
_sync_data: Final[Callable[[int], None]] = getattr(os, "fdatasync", os.fsync)  # macOS has only the latter

if sys.platform == "win32":

    def _pread(descriptor: int, length: int, offset: int, /) -> bytes:
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.read(descriptor, length)

    def _pwrite(descriptor: int, data: bytes | bytearray | memoryview, offset: int, /) -> int:
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.write(descriptor, data)

else:
    _pread, _pwrite = os.pread, os.pwrite


class File(Protocol):
    """An open file."""

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        """Write all of `data` at `offset` (bytes)."""

    def pread(self, length: int, offset: int) -> bytes:
        """Read up to `length` bytes at `offset`; short only at the end of the file."""

    def sync(self) -> None:
        """Return when everything written so far is on stable storage (fdatasync)."""

    def size(self) -> int: ...

    def resize(self, size_bytes: int) -> bool:
        """Cut a file without contents, or have it take its place on the disk. A failure changes nothing.

        Returns False if the file system reserves no room. Then the bytes are written, and if it takes a
        snapshot of them, that keeps their place.
        """

    def close(self) -> None: ...


class Disk(Protocol):
    """A file system."""

    def open(self, path: str, *, create: bool = False) -> File:
        """Open for reading and writing; with `create` make a new empty file or truncate an old one."""

    def open_direct(self, path: str) -> File:
        """Open for reading what is on the disk itself, past the system's cache where it allows that."""

    def exists(self, path: str) -> bool: ...

    def list_directory(self, path: str) -> list[str]:
        """Return the names in a folder, sorted."""

    def make_directory(self, path: str) -> None:
        """Create a folder and its parents; an existing one is fine."""

    def remove(self, path: str) -> None:
        """Remove a file."""

    def rename(self, source: str, target: str) -> None:
        """Replace `target` by `source` atomically."""

    def sync_directory(self, path: str) -> None:
        """Make created, renamed and removed names in a folder durable."""

    def place(self, path: str) -> str:
        """Say where a folder is: its whole path, and the mount point above it."""

    def lock(self, path: str) -> File:
        """Lock a file exclusively until it is closed. Raises BlockingIOError if it is locked."""

    async def run(self, function: Callable[[], _T]) -> _T:
        """Run blocking disk work without stopping the event loop; work runs in the order given."""


async def run_to_end(disk: Disk, function: Callable[[], _T]) -> _T:
    """Run disk work in a thread to its end, even after a cancellation: the caller then closes its files."""
    work = asyncio.ensure_future(disk.run(function))
    try:
        return await asyncio.shield(work)
    except asyncio.CancelledError:
        while not work.done():
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.wait([work])
        if not work.cancelled():
            work.exception()  # read, so that asyncio does not report it
        raise


class RealFile:
    """A file descriptor of the operating system."""

    __slots__ = ("_descriptor", "_path")

    def __init__(self, path: str, flags: int) -> None:
        self._path = path
        self._descriptor = os.open(path, flags | _O_BINARY, _FILE_MODE)

    def __repr__(self) -> str:
        return f"<RealFile {self._path!r} fd={self._descriptor}>"

    def fileno(self) -> int:
        return self._descriptor

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        written = _pwrite(self._descriptor, data, offset)
        if written < len(data):
            view = memoryview(data)
            while written < len(view):
                written += _pwrite(self._descriptor, view[written:], offset + written)
        if written >= _LARGE_WRITE_BYTES:
            self._start_writeback(offset, written)

    def _start_writeback(self, offset: int, length: int) -> None:
        """Have the system begin to store these bytes now.

        Otherwise all of a snapshot would reach the disk at once when it is synced, and the next sync of the
        journal would wait for that, for 50 ms and more.
        """
        if sys.platform == "linux":
            with contextlib.suppress(OSError):  # it is a hint
                os.posix_fadvise(self._descriptor, offset, length, os.POSIX_FADV_DONTNEED)

    def pread(self, length: int, offset: int) -> bytes:
        data = _pread(self._descriptor, length, offset)
        if len(data) == length or not data:
            return data
        parts = [data]
        done = len(data)
        while done < length:
            part = _pread(self._descriptor, length - done, offset + done)
            if not part:
                break
            parts.append(part)
            done += len(part)
        return b"".join(parts)

    def sync(self) -> None:
        _sync_data(self._descriptor)

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def resize(self, size_bytes: int) -> bool:
        old_bytes = self.size()
        if size_bytes < old_bytes:
            os.ftruncate(self._descriptor, size_bytes)
            return True
        start = old_bytes if self._is_allocated(old_bytes) else 0
        try:
            is_reserved = self._allocate(start, size_bytes - start) and self._is_allocated(size_bytes)
            if not is_reserved:
                self._fill(start, size_bytes)
        except OSError:
            os.ftruncate(self._descriptor, old_bytes)
            raise
        return is_reserved

    def _is_allocated(self, size_bytes: int) -> bool:
        """Whether so many bytes take their place. ZFS, for one, says that it reserves, and does not."""
        if sys.platform == "win32":
            return True
        return os.fstat(self._descriptor).st_blocks * _BLOCK_BYTES >= size_bytes - _SMALL_BYTES

    def _fill(self, start: int, end: int) -> None:
        """Write bytes that no file system can make smaller, or store once for many."""
        for offset in range(start, end, _FILL_BYTES):
            self.pwrite(os.urandom(min(_FILL_BYTES, end - offset)), offset)
        self.sync()  # some refuse only now

    def _allocate(self, offset: int, length: int) -> bool:
        """Have the file system reserve a part of the file; return False if it cannot do that."""
        if not length:
            return True
        if not hasattr(os, "posix_fallocate"):
            return False
        try:
            os.posix_fallocate(self._descriptor, offset, length)
        except OSError as error:
            if error.errno != errno.EOPNOTSUPP:
                raise
            return False
        return True

    def close(self) -> None:
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)  # also if this fails, the number may belong to another file from now on


class DirectFile(RealFile):
    """A file whose contents come from the disk itself, and not from the system's cache. Linux has that."""

    __slots__ = ("_buffer",)

    def __init__(self, path: str) -> None:
        super().__init__(path, os.O_RDONLY | _O_DIRECT)
        self._buffer = mmap.mmap(-1, _DIRECT_BYTES)  # at the beginning of a page, as the system wants it

    def pread(self, length: int, offset: int) -> bytes:
        if sys.platform == "win32":
            return super().pread(length, offset)
        parts: list[bytes] = []
        while length > 0:
            skipped = offset % _PAGE_BYTES
            count = os.preadv(self._descriptor, [self._buffer], offset - skipped)
            part = self._buffer[skipped : min(count, skipped + length)]
            if not part:
                break
            parts.append(part)
            offset, length = offset + len(part), length - len(part)
        return b"".join(parts)

    def close(self) -> None:
        super().close()
        self._buffer.close()


class RealDisk:
    """The file system of this machine."""

    __slots__ = ("_fifo_lock",)

    def __init__(self) -> None:
        self._fifo_lock: asyncio.Lock | None = None

    def __repr__(self) -> str:
        return "<RealDisk>"

    def open(self, path: str, *, create: bool = False) -> RealFile:
        if not create:
            return RealFile(path, os.O_RDWR)
        return _open_or_create(path, os.O_RDWR | os.O_TRUNC)

    def open_direct(self, path: str) -> RealFile:
        if _O_DIRECT:
            with contextlib.suppress(OSError):  # not every file system has that
                return DirectFile(path)
        return RealFile(path, os.O_RDONLY)

    def exists(self, path: str) -> bool:
        return os.path.exists(path)

    def list_directory(self, path: str) -> list[str]:
        return sorted(os.listdir(path))

    def make_directory(self, path: str) -> None:
        missing = _missing_directories(path) if _is_root() else []
        os.makedirs(path, mode=_DIRECTORY_MODE, exist_ok=True)
        for name in missing:
            descriptor = os.open(name, os.O_RDONLY | _O_DIRECTORY | _O_NOFOLLOW)
            try:
                _inherit_directory_owner(descriptor, name)
            finally:
                os.close(descriptor)

    def remove(self, path: str) -> None:
        # Whoever cleans a folder for temporary files may have been first. Nobody does so in the simulation,
        # whose disk refuses to remove a file twice.
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)

    def rename(self, source: str, target: str) -> None:
        os.replace(source, target)

    def sync_directory(self, path: str) -> None:
        if sys.platform == "win32":  # which stores names by itself, and opens no folders
            return
        descriptor = os.open(path, os.O_RDONLY | _O_DIRECTORY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def place(self, path: str) -> str:
        real_path = mount = os.path.realpath(path)
        while not os.path.ismount(mount):
            mount = os.path.dirname(mount)
        return f"{real_path} on {mount}"

    def lock(self, path: str) -> RealFile:
        return _lock_or_close(_open_or_create(path, os.O_RDWR))

    async def run(self, function: Callable[[], _T]) -> _T:
        if self._fifo_lock is None:
            self._fifo_lock = asyncio.Lock()
        async with self._fifo_lock:  # asyncio locks are fair, so work keeps its order
            return await asyncio.get_running_loop().run_in_executor(None, function)


class ReadOnlyDisk(RealDisk):
    """The file system of this machine for code that must not change it: every change is an OSError."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<ReadOnlyDisk>"

    def open(self, path: str, *, create: bool = False) -> RealFile:
        return self._refuse(path) if create else RealFile(path, os.O_RDONLY)

    def make_directory(self, path: str) -> None:
        self._refuse(path)

    def remove(self, path: str) -> None:
        self._refuse(path)

    def rename(self, source: str, target: str) -> None:
        self._refuse(target)

    def sync_directory(self, path: str) -> None:
        self._refuse(path)

    def lock(self, path: str) -> RealFile:
        """See `Disk.lock`. Nothing is written, but NFS locks only files that are open for writing."""
        try:
            return _lock_or_close(RealFile(path, os.O_RDONLY))
        except OSError as error:
            if error.errno != errno.EBADF:
                raise
        return _lock_or_close(RealFile(path, os.O_RDWR))

    def _refuse(self, path: str) -> NoReturn:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS), path)


def _is_root() -> bool:
    return sys.platform != "win32" and os.geteuid() == 0


def _missing_directories(path: str) -> list[str]:
    """Return a folder and those above it that are not there, the topmost first."""
    if not path or os.path.lexists(path):
        return []
    return [*_missing_directories(os.path.dirname(path.rstrip("/"))), path]


def make_file(path: str) -> None:
    """Make an empty file if there is none: for what another library writes (invariant 3)."""
    _open_or_create(path, os.O_WRONLY).close()


def _open_or_create(path: str, flags: int) -> RealFile:
    """Open a file, and make it if there is none (invariant 3)."""
    flags |= os.O_CREAT
    if not _is_root() or os.path.lexists(path):
        return RealFile(path, flags)
    try:
        file = RealFile(path, flags | os.O_EXCL)  # never what a link leads to: that is not given away
    except FileExistsError:
        return RealFile(path, flags)
    try:
        _inherit_directory_owner(file.fileno(), path)
    except OSError:
        file.close()
        os.unlink(path)
        raise
    return file


def _inherit_directory_owner(descriptor: int, path: str) -> None:
    """Give what root has just made to the owner of the folder that it is in."""
    parent, own = os.stat(os.path.dirname(path.rstrip("/")) or "."), os.fstat(descriptor)
    if sys.platform == "win32" or (own.st_uid, own.st_gid) == (parent.st_uid, parent.st_gid):
        return
    try:
        os.fchown(descriptor, parent.st_uid, parent.st_gid)
    except OSError as error:
        text = f"{path} cannot be given to user {parent.st_uid}, who owns its folder"
        raise OSError(error.errno, f"{text}: {error.strerror}") from None


def _lock_or_close(file: RealFile) -> RealFile:
    try:
        if not try_lock(file.fileno()):
            raise BlockingIOError(errno.EWOULDBLOCK, os.strerror(errno.EWOULDBLOCK))
    except OSError:
        file.close()
        raise
    return file
