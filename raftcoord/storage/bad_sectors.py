"""Turns bad sectors (EIO on read) into checksum failures, so that they heal like any other corruption.

Invariants:
  1. Unreadable bytes are never returned as zeros. Zeros would look like a torn write, and recovery would
     truncate acknowledged entries.
  2. If no part of a file is readable, the disk has failed or is briefly unavailable. That is an I/O error,
     not corruption.
"""

from __future__ import annotations

import errno
import logging
from typing import Final, Protocol

from raftcoord.runtime import File

_PAGE_BYTES: Final = 4096  # the smallest unit that the kernel reads
_READ_ATTEMPTS: Final = 3
_FILLER: Final = b"\xff"

logger = logging.getLogger(__name__)


class ReadableFile(Protocol):
    """The read-only subset of `File`. A snapshot can also be embedded in a larger file."""

    def pread(self, length: int, offset: int) -> bytes: ...

    def size(self) -> int: ...


class BadSectorReader:
    """Wraps a file, and returns filler bytes for its unreadable pages. Closing it closes the file."""

    __slots__ = ("_bad_pages", "_file", "_path", "close", "size")

    def __init__(self, file: File, path: str) -> None:
        self._file = file
        self._path = path
        self.close, self.size = file.close, file.size
        self._bad_pages: set[int] = set()  # offsets of the bad pages found so far

    def __repr__(self) -> str:
        return f"<BadSectorReader {self._file!r} bad_pages={len(self._bad_pages)}>"

    def pread(self, length: int, offset: int) -> bytes:
        """Read like `File.pread`, page by page after an EIO. Raises OSError if the whole disk has failed."""
        try:
            return self._file.pread(length, offset)
        except OSError as error:
            if error.errno != errno.EIO or not self._has_readable_page():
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
        return any(self._read(at) is not None for at in places)

    def _page(self, at: int) -> bytes:
        data = self._read(at)
        if data is None:
            if at not in self._bad_pages:
                logger.error("sector_unreadable file=%s offset=%d", self._path, at)
            self._bad_pages.add(at)
            data = _FILLER * min(_PAGE_BYTES, self.size() - at)
        return data

    def _read(self, at: int) -> bytes | None:
        for _ in range(_READ_ATTEMPTS):
            try:
                return self._file.pread(_PAGE_BYTES, at)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
        return None
