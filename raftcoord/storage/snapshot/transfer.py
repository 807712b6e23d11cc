"""Snapshot transfer: the files being sent between replicas (InstallSnapshot), and the snapshot errors.

Invariants:
  1. A transfer keeps its file open, because a newer snapshot may replace the file meanwhile.
  2. A receiver accepts bytes only in order, and only up to the announced size. It does not verify them.
"""

import contextlib
from typing import Final, TypeVar

import msgspec

from raftcoord.runtime import Disk, File
from raftcoord.runtime.disk import run_to_end
from raftcoord.storage.bad_sectors import BadSectorReader
from raftcoord.storage.errors import DataDirectoryDamaged, FatalError, os_error_text

SNAPSHOT_BYTES_MAX: Final = 1 << 40  # the largest snapshot that a receiver accepts
_T = TypeVar("_T")


class SnapshotDamaged(DataDirectoryDamaged):
    """A snapshot is corrupt. If it was a received snapshot, the stored one is unchanged."""


class SnapshotFailed(FatalError):
    """Writing, reading or receiving a snapshot failed. The stored snapshot is unchanged."""


def snapshot_failed(operation: str, path: str, error: Exception) -> SnapshotFailed:
    """Return the error for an I/O failure, or for an exception raised by the state machine."""
    text = os_error_text(error) if isinstance(error, OSError) else f"{type(error).__name__}: {error}"
    return SnapshotFailed(f"snapshot failed: {operation} {path}: {text}")


class SnapshotMeta(msgspec.Struct, frozen=True):
    """A durable snapshot: its last entry, its file, and the encoded membership as of that entry."""

    index: int
    term: int
    size_bytes: int
    path: str
    members: bytes = b""


class SnapshotReader:
    """A snapshot file that is open for sending."""

    __slots__ = ("_disk", "_file", "_meta")

    def __init__(self, disk: Disk, file: BadSectorReader, meta: SnapshotMeta) -> None:
        self._disk = disk
        self._file = file
        self._meta = meta

    def __repr__(self) -> str:
        return f"<SnapshotReader {self._meta!r}>"

    @property
    def index(self) -> int:
        return self._meta.index

    @property
    def term(self) -> int:
        return self._meta.term

    @property
    def size_bytes(self) -> int:
        return self._meta.size_bytes

    @property
    def path(self) -> str:
        return self._meta.path

    def read(self, offset: int, length: int) -> bytes:
        """Return `length` bytes at `offset`, or fewer at the end of the file. Raises SnapshotFailed."""
        try:
            data = self._file.pread(length, offset)
        except OSError as error:
            raise snapshot_failed("reading", self._meta.path, error) from error
        if len(data) < min(length, self.size_bytes - offset):  # the receiver would wait forever
            cut = ValueError(f"the file was truncated to {offset + len(data)} of {self.size_bytes} bytes")
            raise snapshot_failed("reading", self._meta.path, cut)
        return data

    async def read_in_thread(self, offset: int, length: int) -> bytes:
        """Like `read`, without blocking the event loop."""
        return await run_to_end(self._disk, lambda: self.read(offset, length))

    def close(self) -> None:
        self._file.close()


class SnapshotReceiver:
    """Receives a snapshot in chunks into a temporary file.

    Raises:
        OSError: the file cannot be created.
    """

    __slots__ = ("_disk", "_file", "index", "path", "received_bytes", "size_bytes", "term")

    def __init__(self, *, disk: Disk, path: str, index: int, term: int, size_bytes: int) -> None:
        self._disk = disk
        self._file: File | None = disk.open(path, create=True)
        self.path = path
        self.index = index
        self.term = term
        self.size_bytes = size_bytes
        self.received_bytes = 0

    def __repr__(self) -> str:
        state = "closed" if self._file is None else f"{self.received_bytes}/{self.size_bytes}"
        return f"<SnapshotReceiver index={self.index} term={self.term} {state}>"

    @property
    def complete(self) -> bool:
        """Whether all bytes have arrived. They have not been verified yet."""
        return self._file is not None and self.received_bytes == self.size_bytes

    @property
    def file(self) -> File | None:
        """The temporary file, or None once it is discarded or installed."""
        return self._file

    def add(self, offset: int, data: bytes) -> bool:
        """Write the next chunk. Return False if it is out of order or exceeds the announced size.

        Raises:
            SnapshotFailed: the disk failed. The partial file is discarded.
        """
        end = offset + len(data)
        if self._file is None or offset != self.received_bytes:
            return False
        if end > self.size_bytes or self.size_bytes > SNAPSHOT_BYTES_MAX:
            return False
        try:
            self._file.pwrite(data, offset)
        except OSError as error:
            self.discard()
            raise snapshot_failed("receiving", self.path, error) from error
        self.received_bytes = end
        return True

    def discard(self) -> None:
        """Close the file, and delete it unless it was installed."""
        file, self._file = self._file, None
        if file is None:
            return
        file.close()
        with contextlib.suppress(OSError):  # the next start removes leftovers
            if self._disk.exists(self.path):
                self._disk.remove(self.path)
