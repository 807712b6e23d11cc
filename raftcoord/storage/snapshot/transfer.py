"""Snapshot files that are sent and received, and the errors of all modules that handle snapshots.

Invariants:
  1. A transfer keeps its file open: a newer snapshot may replace it on disk meanwhile.
  2. A receiver accepts bytes only in order, and never more than were announced. It does not verify them.
"""

from __future__ import annotations

import contextlib
from typing import Final, TypeVar

import msgspec

from raftcoord.runtime import Disk, File
from raftcoord.runtime.disk import run_to_end
from raftcoord.storage.bad_sectors import BadSectorReader
from raftcoord.storage.errors import DataDirectoryDamaged, FatalError, IntactPrefix, os_error_text

SNAPSHOT_BYTES_MAX: Final = 1 << 40  # a receiver refuses larger ones
_T = TypeVar("_T")


class SnapshotDamaged(DataDirectoryDamaged):
    """A snapshot does not verify. If it was received, the stored one is unchanged."""

    intact_prefix = IntactPrefix(
        0, 0, None, has_intact_snapshots=False
    )  # the log before it is gone: all has to come anew


class SnapshotFailed(FatalError):
    """Writing, reading or receiving a snapshot failed; the stored one is unchanged."""


def snapshot_failed(operation: str, path: str, error: Exception) -> SnapshotFailed:
    """Return the error for a failed disk, or for an exception of the state machine."""
    text = os_error_text(error) if isinstance(error, OSError) else f"{type(error).__name__}: {error}"
    return SnapshotFailed(f"snapshot failed: {operation} {path}: {text}")


class SnapshotMeta(msgspec.Struct, frozen=True):
    """A durable snapshot: the last entry that it covers, its file, and the members as of that entry."""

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
        """Return `length` bytes from `offset`; fewer only at the end. Raises SnapshotFailed."""
        try:
            data = self._file.pread(length, offset)
        except OSError as error:
            raise snapshot_failed("reading", self._meta.path, error) from error
        if len(data) < min(length, self.size_bytes - offset):  # else its reader would wait for more for ever
            cut = ValueError(f"the file ends at byte {offset + len(data)}, and had {self.size_bytes}")
            raise snapshot_failed("reading", self._meta.path, cut)
        return data

    async def read_in_thread(self, offset: int, length: int) -> bytes:
        """See `OpenSnapshot.read_in_thread`."""
        return await run_to_end(self._disk, lambda: self.read(offset, length))

    def close(self) -> None:
        self._file.close()


class SnapshotReceiver:
    """A snapshot file that is received in pieces, under a temporary name.

    Raises:
        OSError: the file cannot be made.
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
        """Whether all bytes have arrived; they are not verified yet."""
        return self._file is not None and self.received_bytes == self.size_bytes

    @property
    def file(self) -> File | None:
        """The file; None after it was discarded or installed."""
        return self._file

    def add(self, offset: int, data: bytes) -> bool:
        """Write the bytes at `offset`; return False if they are not the next ones, or more than announced.

        Raises:
            SnapshotFailed: the disk failed; the received bytes are discarded.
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
        """Remove the file, unless it was installed."""
        file, self._file = self._file, None
        if file is None:
            return
        file.close()
        with contextlib.suppress(OSError):  # a remaining file is removed at the next start
            if self._disk.exists(self.path):
                self._disk.remove(self.path)
