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

from raftcoord.machine.snapshot import Contents, examine
from raftcoord.members.membership import Membership
from raftcoord.protocol.errors import RaftcoordError
from raftcoord.protocol.public import public
from raftcoord.runtime import File, ReadOnlyDisk, RealDisk
from raftcoord.storage.snapshot.file_format import read_chunks, read_header

PART_SUFFIX: Final = ".part"
_FIRST_LINE: Final = b"raftcoord backup 1\n"
_HEAD_BYTES_MAX: Final = 64 * 1024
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
    folder = os.path.dirname(os.path.abspath(path))
    if os.path.isdir(path):
        raise IsADirectoryError(f"{path} is a folder: name a file")
    if not os.path.isdir(folder):
        raise FileNotFoundError(f"{folder} is not a folder: make it first")


class BackupWriter:
    """Writes a backup as `part`, then gives it its name; a context manager that cleans up."""

    def __init__(self, path: str, info: BackupInfo) -> None:
        check_target(path)
        self._path, self._info = os.path.abspath(path), info
        folder, name = os.path.split(self._path)
        self.part = os.path.join(folder, f".{name}.{secrets.token_hex(4)}{PART_SUFFIX}")
        head = _encode_head(info)
        self._begin = self._offset = len(head)
        self._disk = RealDisk()
        self._file: File = self._disk.open(self.part, create=True)
        try:
            self._file.pwrite(head, 0)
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
                self._disk.remove(self.part)

    @property
    def written_bytes(self) -> int:
        """How much of the snapshot is written."""
        return self._offset - self._begin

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
        self._disk.rename(self.part, self._path)
        self._disk.sync_directory(os.path.dirname(self._path))


class Backup:
    """A backup that is open for reading.

    Raises:
        BackupError: it is no backup, or its first lines are damaged.
    """

    def __init__(self, path: str, file: File) -> None:
        self.path = path
        self.info, begin = _decode_head(path, file.pread(_HEAD_BYTES_MAX, 0))
        self._snapshot = _Rest(file, begin)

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
            raise _damaged(self.path, error) from None

    def membership(self) -> Membership:
        """Return who the members were; nobody if they were still those who began it. Raises BackupError."""
        try:
            members = read_header(self._snapshot).members
            return Membership.decode(members) if members else Membership()
        except ValueError as error:
            raise _damaged(self.path, error) from None

    def examine(self) -> Contents:
        """Verify all of it, and return what is in it. Raises BackupError."""
        try:
            return examine(self.slices())
        except ValueError as error:
            raise _damaged(self.path, error) from None


@contextlib.contextmanager
def opened_backup(path: str) -> Iterator[Backup]:
    """Open a backup, which is never changed. Raises as `Backup` does."""
    with contextlib.closing(ReadOnlyDisk().open(path)) as file:
        yield Backup(path, file)


class _Rest:
    """The part of a file behind its first bytes, as a file."""

    def __init__(self, file: File, begin: int) -> None:
        self._file, self._begin = file, begin

    def pread(self, length: int, offset: int) -> bytes:
        return self._file.pread(length, self._begin + offset)

    def size(self) -> int:
        return self._file.size() - self._begin


def _encode_head(info: BackupInfo) -> bytes:
    text = msgspec.json.encode(info)
    return b"%s%s\n%08x\n" % (_FIRST_LINE, text, zlib.crc32(text))


def _decode_head(path: str, data: bytes) -> tuple[BackupInfo, int]:
    """Return what the first lines say, and their length."""
    if not data.startswith(_FIRST_LINE):
        first = data.partition(b"\n")[0]
        if first.startswith(b"raftcoord backup "):
            raise BackupError(
                f"{path} has a newer format ({first.decode(errors='replace')}): use a newer release"
            )
        raise BackupError(f"{path} is not a backup of raftcoord")
    text, _, rest = data[len(_FIRST_LINE) :].partition(b"\n")
    if rest[:9] != b"%08x\n" % zlib.crc32(text):
        raise _damaged(path, "its description does not verify")
    try:
        info = msgspec.json.decode(text, type=BackupInfo)
    except msgspec.MsgspecError as error:
        raise _damaged(path, error) from None
    return info, len(_FIRST_LINE) + len(text) + 1 + 9


def _damaged(path: str, problem: object) -> BackupError:
    return BackupError(f"the backup {path} is damaged: {problem}; use another one")
