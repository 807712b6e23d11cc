"""Turns bad sectors (EIO on read) into checksum failures, so that they heal like any other corruption.

Invariants:
  1. Unreadable bytes are never returned as zeros. Zeros would look like a torn write, and recovery would
     truncate acknowledged entries.
  2. If neither a part of the file nor another file of the data directory is readable, the disk has failed or
     is briefly unavailable. That is an I/O error, not corruption.
"""

import contextlib
import errno
import logging
from typing import Final, Protocol

from raftcoord.runtime import Disk, File

_PAGE_BYTES: Final = 4096  # the smallest unit that the kernel reads
_READ_ATTEMPTS: Final = 3
_FILLER: Final = b"\xff"
_SUBDIRECTORIES: Final = ("/journal", "/snapshots", "/damaged")
# A data directory has several of these, even in the middle of a rejoin.
_PROBED_FILES: Final = ("identity", "starts", "synced", "given_up/identity", "given_up/starts")

logger = logging.getLogger(__name__)


class ReadableFile(Protocol):
    """The read-only subset of `File`. A snapshot can also be embedded in a larger file."""

    def pread(self, length: int, offset: int) -> bytes: ...

    def size(self) -> int: ...


class BadSectorReader:
    """Opens a file for reading, and returns filler bytes for its unreadable pages.

    Args:
        is_direct: whether to bypass the page cache.
    """

    __slots__ = ("_bad_pages", "_disk", "_path", "close", "file", "size")

    def __init__(self, disk: Disk, path: str, *, is_direct: bool = False) -> None:
        self._disk, self._path = disk, path
        self.file = file = disk.open_direct(path) if is_direct else disk.open(path)
        self.close, self.size = file.close, file.size
        self._bad_pages: set[int] = set()  # offsets of the bad pages found so far

    def __repr__(self) -> str:
        return f"<BadSectorReader {self.file!r} bad_pages={len(self._bad_pages)}>"

    def pread(self, length: int, offset: int) -> bytes:
        """Read like `File.pread`, page by page after an EIO. Raises OSError if the whole disk has failed."""
        try:
            return self.file.pread(length, offset)
        except OSError as error:
            if error.errno != errno.EIO or not (self._has_readable_page() or self._has_readable_neighbor()):
                raise
        end = min(offset + length, self.size())
        first = offset - offset % _PAGE_BYTES
        pages = [self._page(at) for at in range(first, end, _PAGE_BYTES)]
        return b"".join(pages)[offset - first : end - first]

    def has_bad_pages_from(self, offset: int) -> bool:
        """Whether a bad page was found at or after `offset`."""
        return any(at + _PAGE_BYTES > offset for at in self._bad_pages)

    def _has_readable_page(self) -> bool:
        size_bytes = self.size()
        places = {at - at % _PAGE_BYTES for at in (0, size_bytes // 2, max(0, size_bytes - 1))}
        return any(_read_page(self.file, at) is not None for at in places)

    def _has_readable_neighbor(self) -> bool:
        """Whether the disk can read another file. One bad sector can take all of a small file."""
        data_dir = self._path.rpartition("/")[0]
        if data_dir.endswith(_SUBDIRECTORIES):
            data_dir = data_dir.rpartition("/")[0]
        for path in (f"{data_dir}/{name}" for name in _PROBED_FILES):
            with contextlib.suppress(OSError), contextlib.closing(self._disk.open_direct(path)) as file:
                if path != self._path and _read_page(file, 0):
                    return True
        return False

    def _page(self, at: int) -> bytes:
        data = _read_page(self.file, at)
        if data is None:
            if at not in self._bad_pages:
                logger.error("sector_unreadable file=%s offset=%d", self._path, at)
            self._bad_pages.add(at)
            data = _FILLER * min(_PAGE_BYTES, self.size() - at)
        return data


def _read_page(file: File, at: int) -> bytes | None:
    for _ in range(_READ_ATTEMPTS):
        try:
            return file.pread(_PAGE_BYTES, at)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
    return None
