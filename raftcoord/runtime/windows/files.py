"""File operations on Windows, with the POSIX behavior that `runtime/posix/files.py` describes.

Invariants:
  1. Files are opened with every sharing mode, so our own handles never block a rename or a removal.
  2. Virus scanners and indexers open files briefly, and do block them. An open, a rename or a removal that is
     refused in this way has changed nothing, so it is retried for `BUSY_WAIT_S`. A read, a write or a flush
     is never retried.
  3. A file is renamed before it is removed. Otherwise its name could stay in use while it is open.
  4. Reads and writes carry their offset, so threads can share a descriptor.
  5. A path may have either kind of slash, and may exceed 260 characters.
"""

import contextlib
import ctypes
import errno
import msvcrt
import os
import shutil
import stat
import struct
import sys
import time
from collections.abc import Callable, Iterator
from ctypes.wintypes import DWORD, HANDLE
from typing import Final, TypeVar

from raftcoord.runtime.windows import api, security

assert sys.platform == "win32"

BUSY_WAIT_S: Final = 10.0
LOCK_RELEASE_WAIT_S: Final = 0.5  # Windows does not promise to release a dead process's locks at once
_FIRST_PAUSE_S: Final = 0.001
_LONGEST_PAUSE_S: Final = 0.1
_REMOVED_PREFIX: Final = ".removed-"
_LONG_PATH_CHARS: Final = 248  # from here on, a directory's path needs the extended-length prefix
_LOCK_OFFSET: Final = 2**62  # locks are mandatory, so lock a byte that nothing reads or writes
_T = TypeVar("_T")

_GENERIC_READ: Final = 0x8000_0000
_GENERIC_WRITE: Final = 0x4000_0000
_DELETE: Final = 0x1_0000
_SHARE_ALL: Final = 7
_CREATE_NEW, _OPEN_EXISTING, _OPEN_ALWAYS = 1, 3, 4
_FLAG_OPEN_REPARSE_POINT: Final = 0x0020_0000  # act on a symbolic link, and not on its target
_FLAG_BACKUP_SEMANTICS: Final = 0x0200_0000  # needed to open a directory
_FLAG_DELETE_ON_CLOSE: Final = 0x0400_0000
_MOVE_REPLACE_EXISTING: Final = 1
_LOCK_FAIL_IMMEDIATELY, _LOCK_EXCLUSIVE = 1, 2
_FILE_RENAME_INFO, _FILE_END_OF_FILE_INFO, _FILE_RENAME_INFO_EX = 3, 6, 22
_RENAME_REPLACE_IF_EXISTS, _RENAME_POSIX_SEMANTICS = 1, 2

_ERROR_ACCESS_DENIED: Final = 5  # also for a name that is being deleted, or a target that is open
_ERROR_SHARING_VIOLATION: Final = 32
_ERROR_LOCK_VIOLATION: Final = 33
_ERROR_HANDLE_EOF: Final = 38
_ERROR_DELETE_PENDING: Final = 303
_ERROR_USER_MAPPED_FILE: Final = 1224
_BUSY: Final = (
    _ERROR_ACCESS_DENIED,
    _ERROR_SHARING_VIOLATION,
    _ERROR_DELETE_PENDING,
    _ERROR_USER_MAPPED_FILE,
)
# ERROR_INVALID_FUNCTION, ERROR_NOT_SUPPORTED and ERROR_INVALID_PARAMETER, as from a network share.
_CANNOT_FLUSH_DIRECTORY: Final = (1, 50, 87, _ERROR_ACCESS_DENIED, _ERROR_SHARING_VIOLATION)


class _Overlapped(ctypes.Structure):
    _fields_ = (("internal", ctypes.c_void_p * 2), ("offset", ctypes.c_uint64), ("event", HANDLE))


def extended_path(path: str) -> str:
    """Return the absolute form of `path` to which the limit of 260 characters does not apply."""
    absolute = os.path.abspath(path)
    if absolute.startswith(("\\\\?\\", "\\\\.\\")):
        return absolute
    return f"\\\\?\\UNC{absolute[1:]}" if absolute.startswith("\\\\") else f"\\\\?\\{absolute}"


def _native(path: str) -> str:
    """Return a path that Windows accepts (invariant 5)."""
    absolute = os.path.abspath(path)
    return absolute if len(absolute) < _LONG_PATH_CHARS else extended_path(absolute)


def _retry(attempt: Callable[[], _T], codes: tuple[int, ...], wait_s: float) -> _T:
    """Call `attempt` until it does not fail with one of the Windows error `codes`, for at most `wait_s`."""
    deadline, pause_s = time.monotonic() + wait_s, _FIRST_PAUSE_S
    while True:
        try:
            return attempt()
        except OSError as error:
            if error.winerror not in codes or time.monotonic() >= deadline:
                raise
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)


def _when_free(path: str, attempt: Callable[[], _T]) -> _T:
    """Call `attempt`, waiting while another process blocks it (invariant 2). Errors name `path`."""
    try:
        return _retry(attempt, _BUSY, BUSY_WAIT_S)
    except OSError as error:
        error.filename = path
        raise


def _open_handle(path: str, access: int, disposition: int = _OPEN_EXISTING, flags: int = 0) -> int:
    attributes = None if disposition == _OPEN_EXISTING else ctypes.byref(security.private())
    try:
        return api.create_file(_native(path), access, _SHARE_ALL, attributes, disposition, flags, None)
    except PermissionError:
        if not flags & _FLAG_BACKUP_SEMANTICS and os.path.isdir(_native(path)):  # waiting would not help
            raise OSError(errno.EISDIR, os.strerror(errno.EISDIR), path) from None
        raise


@contextlib.contextmanager
def _closing(handle: int) -> Iterator[int]:
    try:
        yield handle
    finally:
        api.close_handle(handle)


def open_file(path: str, flags: int) -> int:
    access = _GENERIC_READ | (_GENERIC_WRITE if flags & (os.O_WRONLY | os.O_RDWR) else 0)
    disposition = _OPEN_EXISTING
    if flags & os.O_CREAT:
        disposition = _CREATE_NEW if flags & os.O_EXCL else _OPEN_ALWAYS
    handle = _when_free(path, lambda: _open_handle(path, access, disposition))
    try:
        descriptor = msvcrt.open_osfhandle(handle, os.O_NOINHERIT)
    except OSError:
        api.close_handle(handle)
        raise
    try:
        if flags & os.O_TRUNC:  # CREATE_ALWAYS would refuse a hidden file
            truncate(descriptor, 0)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def open_temporary(directory: str | None = None) -> tuple[int, str]:
    import tempfile  # rarely needed

    path = os.path.join(directory or tempfile.gettempdir(), f"tmp{os.urandom(8).hex()}")
    return open_file(path, os.O_RDWR | os.O_CREAT | os.O_EXCL), path


def is_open_elsewhere(path: str) -> bool:
    """Whether any process has a file open. Only Windows can tell. Raises OSError."""
    try:
        api.close_handle(api.create_file(_native(path), _GENERIC_READ, 0, None, _OPEN_EXISTING, 0, None))
    except OSError as error:
        if error.winerror != _ERROR_SHARING_VIOLATION:
            raise
        return True
    return False


def try_lock(descriptor: int, *, shared: bool = False) -> bool:
    """An exclusive lock waits for `LOCK_RELEASE_WAIT_S`, so that a killed replica can restart at once."""
    handle = msvcrt.get_osfhandle(descriptor)
    flags = _LOCK_FAIL_IMMEDIATELY | (0 if shared else _LOCK_EXCLUSIVE)
    try:
        _retry(
            lambda: api.lock_file(handle, flags, 0, 1, 0, ctypes.byref(_Overlapped(offset=_LOCK_OFFSET))),
            (_ERROR_LOCK_VIOLATION,),
            0 if shared else LOCK_RELEASE_WAIT_S,
        )
    except OSError as error:
        if error.winerror != _ERROR_LOCK_VIOLATION:
            raise
        return False
    return True


def pread(descriptor: int, length: int, offset: int, /) -> bytes:
    buffer, count, place = ctypes.create_string_buffer(length), DWORD(), _Overlapped(offset=offset)
    try:
        api.read_file(
            msvcrt.get_osfhandle(descriptor), buffer, length, ctypes.byref(count), ctypes.byref(place)
        )
    except OSError as error:
        if error.winerror != _ERROR_HANDLE_EOF:
            raise
    return ctypes.string_at(buffer, count.value)


def pwrite(descriptor: int, data: bytes | bytearray | memoryview, offset: int, /) -> int:
    content, count, place = bytes(data), DWORD(), _Overlapped(offset=offset)
    api.write_file(
        msvcrt.get_osfhandle(descriptor), content, len(content), ctypes.byref(count), ctypes.byref(place)
    )
    return count.value


def sync_data(descriptor: int, /) -> None:
    api.flush_file(msvcrt.get_osfhandle(descriptor))  # `os.fsync` would not report why it failed


def truncate(descriptor: int, size_bytes: int) -> None:
    """Also extends a file, without writing zeros as `os.ftruncate` does."""
    handle, size = msvcrt.get_osfhandle(descriptor), struct.pack("q", size_bytes)
    _retry(
        lambda: api.set_file_information(handle, _FILE_END_OF_FILE_INFO, size, len(size)),
        (_ERROR_USER_MAPPED_FILE,),  # a virus scanner has mapped the file
        BUSY_WAIT_S,
    )


def allocate(descriptor: int, offset: int, length: int) -> bool:
    """Windows allocates the space when a file is extended, unless the file is compressed or sparse."""
    truncate(descriptor, offset + length)
    return True


def is_allocated(descriptor: int, size_bytes: int) -> bool:
    without_space = stat.FILE_ATTRIBUTE_COMPRESSED | stat.FILE_ATTRIBUTE_SPARSE_FILE
    return not os.fstat(descriptor).st_file_attributes & without_space


def has_space(descriptor: int, start: int, end: int) -> bool:
    """Always True: a descriptor does not tell which volume to ask."""
    return True


def exists(path: str) -> bool:
    return os.path.exists(_native(path))


def list_directory(path: str) -> list[str]:
    return [name for name in os.listdir(_native(path)) if not name.startswith(_REMOVED_PREFIX)]


def make_directory(path: str) -> None:
    native = _native(path)
    if not os.path.isdir(native):
        os.makedirs(os.path.dirname(native), exist_ok=True)
        try:
            make_new_directory(path)
        except OSError:
            if not os.path.isdir(native):  # otherwise another process was faster
                raise


def make_new_directory(path: str) -> None:
    """In an elevated process, `os.mkdir(path, 0o700)` would admit the administrators but not the user."""
    try:
        api.create_directory(_native(path), ctypes.byref(security.private()))
    except OSError as error:
        error.filename = path
        raise


def remove(path: str) -> None:
    flags = _FLAG_DELETE_ON_CLOSE | _FLAG_OPEN_REPARSE_POINT
    try:
        handle = _when_free(path, lambda: _open_handle(path, _DELETE, flags=flags))
    except FileNotFoundError:
        return
    # Closing the handle removes the file, also if the rename fails or this process is killed.
    with _closing(handle), contextlib.suppress(OSError):
        aside = os.path.join(os.path.dirname(os.path.abspath(path)), _REMOVED_PREFIX + os.urandom(8).hex())
        _rename_handle(handle, aside, _FILE_RENAME_INFO, 0)


def replace(source: str, target: str) -> None:
    def attempt() -> None:
        try:
            api.move_file(_native(source), _native(target), _MOVE_REPLACE_EXISTING)
        except OSError as error:
            if error.winerror != _ERROR_ACCESS_DENIED or not _replace_open_file(source, target):
                raise

    _when_free(source, attempt)


def _replace_open_file(source: str, target: str) -> bool:
    """Replace a file that is open, which needs NTFS and Windows 10 or later. Return whether that worked."""
    flags = _RENAME_REPLACE_IF_EXISTS | _RENAME_POSIX_SEMANTICS
    try:
        with _closing(_open_handle(source, _DELETE, flags=_FLAG_OPEN_REPARSE_POINT)) as handle:
            _rename_handle(handle, target, _FILE_RENAME_INFO_EX, flags)
    except OSError:
        return False
    return True


def _rename_handle(handle: int, target: str, information_class: int, flags: int) -> None:
    name = _native(target).encode("utf-16-le", "surrogatepass")
    # FILE_RENAME_INFO: the flags, a root directory, and the name with its length and a terminator.
    information = struct.pack("IPI", flags, 0, len(name)) + name + bytes(4)
    api.set_file_information(handle, information_class, information, len(information))


def link(source: str, target: str) -> None:
    os.link(_native(source), _native(target))


def free_bytes(path: str) -> int:
    return shutil.disk_usage(_native(path)).free


def sync_file(path: str) -> None:
    with _closing(_when_free(path, lambda: _open_handle(path, _GENERIC_WRITE))) as handle:
        api.flush_file(handle)


def sync_directory(path: str) -> None:
    """Does nothing for a directory that this user cannot write to, or that its file system cannot flush."""
    try:
        with _closing(_open_handle(path, _GENERIC_WRITE, flags=_FLAG_BACKUP_SEMANTICS)) as handle:
            api.flush_file(handle)
    except OSError as error:
        if error.winerror not in _CANNOT_FLUSH_DIRECTORY:
            error.filename = path
            raise
