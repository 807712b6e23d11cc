"""The file of a backup: a line that names the format, JSON about the backup, its CRC, and a snapshot file.

The snapshot file is as in `storage/snapshot/file_format.py`: every part of it has a CRC, and so has their order.

Invariants:
  1. A file gets its name only when all of it was verified and is on stable storage. It then replaces an older
     one of that name.
  2. A file that is damaged, cut, extended or of another kind is refused before anything in it is used.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import zlib
from collections.abc import Iterator
from typing import Annotated, Final, TypeAlias

import msgspec

from raftcoord.machine.snapshot import SnapshotHeader, verify_snapshot
from raftcoord.members.membership import Membership
from raftcoord.protocol.errors import RaftcoordError
from raftcoord.protocol.public import public
from raftcoord.runtime import File, ReadOnlyDisk, RealDisk
from raftcoord.storage.snapshot.file_format import read_chunks, read_header

PART_SUFFIX: Final = ".part"
_MAGIC_LINE: Final = b"raftcoord backup 1\n"
_HEADER_BYTES_MAX: Final = 64 * 1024
_TIME_MS_MAX: Final = 253_402_300_799_999  # the end of the year 9999

_Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]


@public("raftcoord")
class BackupError(RaftcoordError):
    """A backup cannot be written, read or restored.

    Cause: The file is damaged, or there is no room for it. The text says which.

    Cure: Do what the text says, or take another backup.
    """


class BackupInfo(msgspec.Struct, frozen=True, kw_only=True):
    """What a backup says about itself.

    Attributes:
        taken_at_ms: when it was begun, by the clock of the machine that took it; milliseconds since 1970.
        address: of the replica that it was fetched from.
        replica, identity: name and identity of that replica.
        release: of raftcoord, which that replica ran.
        index, term: the last entry of the log that it covers.
        size_bytes: of the snapshot in it.
        founders: the identities of those with whom the cluster began, by name; none if release 0.1.0 sent it.
        seen: the identities of the replicas that answered when it was taken.
    """

    taken_at_ms: Annotated[int, msgspec.Meta(ge=0, le=_TIME_MS_MAX)]
    address: str
    replica: str
    identity: str
    release: str
    index: _Count
    term: _Count
    size_bytes: _Count
    founders: dict[str, str] = {}
    seen: list[str] = []


def check_target(path: str) -> None:
    """Raise OSError if no backup can have this path."""
    directory = os.path.dirname(os.path.abspath(path))
    if os.path.isdir(path):
        raise IsADirectoryError(f"{path} is a folder: name a file")
    if not os.path.isdir(directory):
        raise FileNotFoundError(f"{directory} is not a folder: make it first")


class BackupWriter:
    """Writes a backup as `part`, then gives it its name; a context manager that cleans up."""

    def __init__(self, path: str, info: BackupInfo) -> None:
        check_target(path)
        self._path, self._info = os.path.abspath(path), info
        directory, name = os.path.split(self._path)
        self.temp_path = os.path.join(directory, f".{name}.{secrets.token_hex(4)}{PART_SUFFIX}")
        header = _encode_header(info)
        self._start_offset = self._offset = len(header)
        self._disk = RealDisk()
        self._file: File = self._disk.open(self.temp_path, create=True)
        try:
            self._file.pwrite(header, 0)
        except BaseException:
            self._clean_up()  # Python calls `__exit__` only if this method succeeds
            raise

    def __enter__(self) -> BackupWriter:
        return self

    def __exit__(self, *error: object) -> None:
        self._clean_up()

    def _clean_up(self) -> None:
        try:
            self._file.close()
        finally:
            with contextlib.suppress(FileNotFoundError):  # it has its own name by now
                self._disk.remove(self.temp_path)

    @property
    def written_bytes(self) -> int:
        """How much of the snapshot is written."""
        return self._offset - self._start_offset

    def add(self, data: bytes) -> None:
        """Write the next bytes of the snapshot."""
        self._file.pwrite(data, self._offset)
        self._offset += len(data)

    def finish(self) -> None:
        """Verify the file, and give it its name. Raises BackupError."""
        self._file.sync()
        for _ in Backup(self._path, self._file).slices():
            pass
        self._file.close()  # Windows renames no file that is open
        self._disk.rename(self.temp_path, self._path)
        self._disk.sync_directory(os.path.dirname(self._path))


class Backup:
    """A backup that is open for reading.

    Raises:
        BackupError: it is no backup, or its first lines are damaged.
    """

    def __init__(self, path: str, file: File) -> None:
        self.path = path
        self.info, start_offset = _decode_header(path, file.pread(_HEADER_BYTES_MAX, 0))
        self._snapshot = _FileTail(file, start_offset)

    def slices(self) -> Iterator[bytes]:
        """Yield the slices of the state, each verified. If this raises BackupError, discard all of them."""
        info = self.info
        try:
            if self._snapshot.size() != info.size_bytes:
                raise ValueError(f"it has {self._snapshot.size()} bytes of data instead of {info.size_bytes}")
            header = read_header(self._snapshot)
            if (header.index, header.term) != (info.index, info.term):
                raise ValueError("its parts do not belong together")
            yield from read_chunks(self._snapshot)
        except ValueError as error:
            raise _corruption_error(self.path, error) from None

    def membership(self) -> Membership:
        """Return who the members were; nobody if they were still those who began it. Raises BackupError."""
        try:
            members = read_header(self._snapshot).members
            return Membership.decode(members) if members else Membership()
        except ValueError as error:
            raise _corruption_error(self.path, error) from None

    def examine(self) -> SnapshotHeader:
        """Verify all of it, and return what is in it. Raises BackupError."""
        try:
            return verify_snapshot(self.slices())
        except ValueError as error:
            raise _corruption_error(self.path, error) from None


@contextlib.contextmanager
def open_backup(path: str) -> Iterator[Backup]:
    """Open a backup, which is never changed. Raises as `Backup` does."""
    with contextlib.closing(ReadOnlyDisk().open(path)) as file:
        yield Backup(path, file)


class _FileTail:
    """The part of a file behind its first bytes, as a file."""

    def __init__(self, file: File, start_offset: int) -> None:
        self._file, self._start_offset = file, start_offset

    def pread(self, length: int, offset: int) -> bytes:
        return self._file.pread(length, self._start_offset + offset)

    def size(self) -> int:
        return self._file.size() - self._start_offset


def _encode_header(info: BackupInfo) -> bytes:
    text = msgspec.json.encode(info)
    return b"%s%s\n%08x\n" % (_MAGIC_LINE, text, zlib.crc32(text))


def _decode_header(path: str, data: bytes) -> tuple[BackupInfo, int]:
    """Return what the first lines say, and their length."""
    if not data.startswith(_MAGIC_LINE):
        first = data.partition(b"\n")[0]
        if first.startswith(b"raftcoord backup "):
            raise BackupError(
                f"{path} has a newer format ({first.decode(errors='replace')}): use a newer release"
            )
        raise BackupError(f"{path} is not a backup of raftcoord")
    text, _, rest = data[len(_MAGIC_LINE) :].partition(b"\n")
    if rest[:9] != b"%08x\n" % zlib.crc32(text):
        raise _corruption_error(path, "its description does not verify")
    try:
        info = msgspec.json.decode(text, type=BackupInfo)
    except msgspec.MsgspecError as error:
        raise _corruption_error(path, error) from None
    return info, len(_MAGIC_LINE) + len(text) + 1 + 9


def _corruption_error(path: str, problem: object) -> BackupError:
    return BackupError(f"the backup {path} is damaged: {problem}; use another one")
