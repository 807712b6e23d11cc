"""One file of the journal: a header page, then batches (`batch_format.py`), then zeros up to the end.

This module does not know what the records in a batch mean, or what to do about damage.

    header page (4096 bytes): magic, format of the batches, segment number, file size, salt, zeros, CRC

Invariants:
  1. A file gets its final name only when all of it, zeros included, is on stable storage. So if the header of
     a named file does not verify, it is damaged, and a sync after a write needs no file metadata.
  2. One batch is one write and one sync, and a batch is written only after the one before it was synced.
  3. Files are never reused, so only zeros, or the rest of a torn write, follow the last batch.
"""

from __future__ import annotations

import contextlib
import struct
import zlib
from collections.abc import Iterator
from typing import Final

from raftcoord.runtime import Disk, File
from raftcoord.storage.bad_sectors import BadSectorReader
from raftcoord.storage.errors import DurableMark, NewerFormat
from raftcoord.storage.journal.batch_format import (
    LAYOUTS,
    MAGIC,
    PLAIN,
    Batch,
    BatchHead,
    BatchLayout,
    repaired_head_at,
)

HEADER_BYTES: Final = 4096
SEGMENT_BYTES_MAX: Final = 1024 * 1024 * 1024
SEGMENT_BYTES_MIN: Final = 2 * HEADER_BYTES
SALT_BYTES: Final = 16
TEMPORARY_SUFFIX: Final = ".tmp"

_SUFFIX: Final = ".log"
_HEADER: Final = struct.Struct("<8sIQQ16s")  # magic, format, segment number, file size in bytes, salt
_HEADER_MAGIC: Final = b"raftlog\n"
_CRC: Final = struct.Struct("<I")
_ZEROS: Final = bytes(4096)
CHECKED_BYTES: Final = 8 * 1024  # in one step, which takes a millisecond if the batches are small
_FILL_BYTES: Final = 1024 * 1024  # of zeros in one sync, so that other syncs need not wait long


def segment_name(number: int) -> str:
    return f"{number:020d}{_SUFFIX}"


def segment_number(name: str) -> int | None:
    """Return the number in a segment file's name; None for any other name."""
    stem = name.removesuffix(_SUFFIX)
    return int(stem) if name != stem and len(stem) == 20 and stem.isascii() and stem.isdigit() else None


def written_end(data: bytes) -> int:
    """Return the offset behind the last byte that is not zero."""
    end = len(data)
    while end >= len(_ZEROS) and data.startswith(_ZEROS, end - len(_ZEROS)):  # `rstrip` looks at each byte
        end -= len(_ZEROS)
    start = max(0, end - len(_ZEROS))
    return start + len(data[start:end].rstrip(b"\0"))


def segment_bytes_for(body_bytes: int, format_: int) -> int:
    """Return the size of a file that holds just one batch with this body, all in bytes."""
    return HEADER_BYTES + LAYOUTS[format_].batch_bytes(body_bytes)


class Segment:
    """A segment file that batches are appended to. `offset` and `size_bytes` count from its beginning."""

    __slots__ = ("_file", "_layout", "_seed", "format", "number", "offset", "path", "size_bytes")

    def __init__(
        self, *, file: File, path: str, number: int, seed: int, offset: int, size_bytes: int, format_: int
    ) -> None:
        self._file = file
        self._seed = seed
        self._layout = LAYOUTS[format_]
        self.format = format_
        self.path = path
        self.number = number
        self.offset = offset
        self.size_bytes = size_bytes

    def __repr__(self) -> str:
        return f"<Segment {self.number} {self.offset}/{self.size_bytes}>"

    @property
    def is_empty(self) -> bool:
        return self.offset == HEADER_BYTES

    @property
    def is_half_full(self) -> bool:
        return 2 * (self.offset - HEADER_BYTES) > self.size_bytes - HEADER_BYTES

    @property
    def body_bytes_max(self) -> int:
        """How large the next batch may be."""
        return self._layout.body_bytes_max(self.size_bytes - self.offset)

    def append(self, body: bytes, number: int, durable_mark: DurableMark) -> None:
        """Write one batch and sync it. After an OSError, the file must not be used any more."""
        batch = self._layout.encode(body, number, durable_mark, self._seed, self.offset)
        self._file.pwrite(batch, self.offset)
        self._file.sync()
        self.offset += len(batch)

    def close(self) -> None:
        self._file.close()


def create_segment(
    *, disk: Disk, directory: str, number: int, size_bytes: int, salt: bytes, format_: int = PLAIN
) -> Segment:
    """Make a file of zeros, durable under its name; replace an existing one.

    Raises:
        OSError: the disk failed; the temporary file is removed.
    """
    path = f"{directory}/{segment_name(number)}"
    temporary = path + TEMPORARY_SUFFIX
    header = _HEADER.pack(_HEADER_MAGIC, format_, number, size_bytes, salt)
    page = header.ljust(HEADER_BYTES - _CRC.size, b"\0")
    seed = zlib.crc32(page)
    file = disk.open(temporary, create=True)
    try:
        file.pwrite(page + _CRC.pack(seed), 0)
        zeros = bytes(min(_FILL_BYTES, size_bytes - HEADER_BYTES))
        for offset in range(HEADER_BYTES, size_bytes, _FILL_BYTES):
            file.pwrite(zeros[: size_bytes - offset], offset)
            file.sync()
        disk.rename(temporary, path)
        disk.sync_directory(directory)
    except BaseException:
        file.close()
        with contextlib.suppress(OSError):
            disk.remove(temporary)
        raise
    return Segment(
        file=file,
        path=path,
        number=number,
        seed=seed,
        offset=HEADER_BYTES,
        size_bytes=size_bytes,
        format_=format_,
    )


class StoredSegment:
    """The contents of a segment file during recovery.

    Raises:
        OSError: the file cannot be read.
        ValueError: the header does not verify, or the file is not as long as the header says.
    """

    __slots__ = ("_disk", "_file", "_layout", "_reader", "_seed", "data", "number", "path")

    def __init__(self, *, disk: Disk, directory: str, number: int) -> None:
        self.path = f"{directory}/{segment_name(number)}"
        self.number = number
        self._disk = disk
        self._file = disk.open(self.path)
        self._reader = BadSectorReader(self._file)
        try:
            self.data = self._read_all()
            self._seed, self._layout = _verified_header(self.data, number)
        except BaseException:
            self._file.close()
            raise

    def __repr__(self) -> str:
        return f"<StoredSegment {self.number} bytes={len(self.data)}>"

    def _read_all(self) -> bytes:
        size_bytes = self._file.size()
        if not HEADER_BYTES < size_bytes <= SEGMENT_BYTES_MAX:
            raise ValueError(f"the file has {size_bytes} bytes, which no journal file has")
        return self._reader.pread(size_bytes, 0)

    @property
    def format(self) -> int:
        return self._layout.format

    def batch_at(self, offset: int) -> Batch | None:
        """Return the batch at `offset` if it verifies."""
        return self._layout.batch_at(self.data, self._seed, offset)

    def heads_after(self, offset: int) -> Iterator[tuple[int, BatchHead]]:
        """Yield (offset, head) of every head that verifies at or after `offset`, wherever it stands."""
        at = self.data.find(MAGIC, offset)
        while at >= 0:
            head = self._layout.head_at(self.data, self._seed, at)
            if head is not None:
                yield at, head
            at = self.data.find(MAGIC, at + 1)

    def repaired_head_at(self, offset: int) -> BatchHead | None:
        """Return the head at `offset` also if one of its bits has flipped."""
        return repaired_head_at(self._layout, self.data, self._seed, offset)

    def end_of(self, head: BatchHead, offset: int) -> int:
        """Return where the next batch begins if one with this head begins at `offset`."""
        return self._layout.end_of(head, offset)

    def is_torn(self, offset: int) -> bool:
        """Whether what stands at `offset`, and does not verify, may be a write that never arrived whole."""
        if self.format == PLAIN and self.data[offset] and self._reader.has_bad_pages_from(offset):
            return False  # this format cannot tell, and the disk says that it has lost something
        return self._layout.is_torn(self.data, self._seed, offset)

    def written_end(self) -> int:
        """Return the offset behind the last byte that is not zero."""
        return written_end(self.data)

    def reopen(self, *, offset: int, rewrite_from: int) -> Segment:
        """Cut everything from `offset` on, make the rest durable, and return the segment for appending.

        The bytes from `rewrite_from` to `offset` are written again. They can be read, but the process that
        wrote them may have been killed before the sync, or the sync may have failed. After a failed sync, the
        system may treat pages as clean that never reached the disk. An earlier process may have failed to cut
        the file in this way, so what is to be cut is read from the disk itself.

        Raises:
            OSError: the disk failed.
        """
        with contextlib.closing(BadSectorReader(self._disk.open_direct(self.path))) as directly:
            tail = directly.pread(len(self.data) - offset, offset)
        end = max(self.written_end(), offset + written_end(tail))
        if end > offset:
            self._file.pwrite(bytes(end - offset), offset)
        self._file.pwrite(self.data[rewrite_from:offset], rewrite_from)
        self._file.sync()
        return Segment(
            file=self._file,
            path=self.path,
            number=self.number,
            seed=self._seed,
            offset=offset,
            size_bytes=len(self.data),
            format_=self._layout.format,
        )

    def close(self) -> None:
        self._file.close()


def _verified_header(data: bytes, number: int) -> tuple[int, BatchLayout]:
    """Return the CRC of a file's header, and the layout of its batches. Raises ValueError."""
    page = data[: HEADER_BYTES - _CRC.size]
    seed = zlib.crc32(page)
    if len(data) <= HEADER_BYTES or _CRC.unpack_from(data, HEADER_BYTES - _CRC.size) != (seed,):
        raise ValueError("the header does not verify")
    magic, format_, stored_number, size_bytes, _salt = _HEADER.unpack_from(page)
    if magic != _HEADER_MAGIC:
        raise ValueError("the header does not verify")
    if format_ not in LAYOUTS:
        raise NewerFormat(format_, max(LAYOUTS))
    if stored_number != number:
        raise ValueError(f"the header says that this is file {stored_number}")
    if size_bytes != len(data):
        raise ValueError(f"the file has {len(data)} bytes, the header says {size_bytes}")
    return seed, LAYOUTS[format_]


def check_segment(data: bytes, number: int, end: int | None) -> Iterator[int]:
    """Check the contents of a file that was synced up to `end`, or is full if that is None.

    Yields how many bytes were checked, again and again: a file may have 50,000 batches, which takes long.

    Raises:
        ValueError: something does not verify.
    """
    seed, layout = _verified_header(data, number)
    at = yielded = HEADER_BYTES
    while (end is None or at < end) and (batch := layout.batch_at(data, seed, at)) is not None:
        at = batch.end
        if at - yielded >= CHECKED_BYTES:
            yield at - yielded
            yielded = at
    if at < (written_end(data) if end is None else end):
        raise ValueError(f"what was written at byte {at} does not verify")
