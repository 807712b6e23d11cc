"""A WAL segment file: a header page, then batches (`batch_format.py`), then zeros.

    header page (4096 bytes): magic, batch format, segment number, file size, salt, zeros, CRC

This module neither interprets records nor decides how to handle corruption.

Invariants:
  1. A segment gets its final name only after all of it, including the zeros, is durable. So an invalid header
     in a named segment is corruption, and syncing a batch needs no file metadata update.
  2. Each batch is one write and one fsync, and is written only after the previous batch was synced.
  3. Segments are never recycled, so the last batch is followed only by zeros or the remains of a torn write.
"""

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
)

HEADER_BYTES: Final = 4096
SEGMENT_BYTES_MAX: Final = 1024 * 1024 * 1024
SEGMENT_BYTES_MIN: Final = 2 * HEADER_BYTES
SALT_BYTES: Final = 16
TEMPORARY_SUFFIX: Final = ".tmp"

_SUFFIX: Final = ".log"
_HEADER: Final = struct.Struct("<8sIQQ16s")  # magic, format, segment number, file size, salt
_HEADER_MAGIC: Final = b"raftlog\n"
_CRC: Final = struct.Struct("<I")
_ZEROS: Final = bytes(4096)
CHECKED_BYTES: Final = 8 * 1024  # per step of `check_segment`; about 1 ms with small batches
_FILL_BYTES: Final = 1024 * 1024  # zeros per fsync, so that preallocation does not stall WAL syncs


def segment_name(number: int) -> str:
    return f"{number:020d}{_SUFFIX}"


def segment_number(name: str) -> int | None:
    """Return the segment number in a file name, or None if it is not a segment's name."""
    stem = name.removesuffix(_SUFFIX)
    return int(stem) if name != stem and len(stem) == 20 and stem.isascii() and stem.isdigit() else None


def segment_numbers(disk: Disk, directory: str) -> list[int]:
    """Return the numbers of the segments in a directory, in order. Raises OSError."""
    numbers = (segment_number(name) for name in disk.list_directory(directory))
    return sorted(number for number in numbers if number is not None)


def written_end(data: bytes) -> int:
    """Return the offset just past the last nonzero byte."""
    end = len(data)
    while end >= len(_ZEROS) and data.startswith(_ZEROS, end - len(_ZEROS)):  # faster than `rstrip`
        end -= len(_ZEROS)
    start = max(0, end - len(_ZEROS))
    return start + len(data[start:end].rstrip(b"\0"))


def segment_bytes_for(body_bytes: int, format_: int) -> int:
    """Return the size of a segment that fits one batch with a body of this size."""
    return HEADER_BYTES + LAYOUTS[format_].batch_bytes(body_bytes)


class Segment:
    """A segment that is open for appending. `offset` is where the next batch goes."""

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
        """The largest batch body that still fits."""
        return self._layout.body_bytes_max(self.size_bytes - self.offset)

    def append(self, body: bytes, number: int, durable_mark: DurableMark) -> None:
        """Write and fsync one batch. After an OSError, the segment must not be used again."""
        batch = self._layout.encode(body, number, durable_mark, self._seed, self.offset)
        self._file.pwrite(batch, self.offset)
        self._file.sync()
        self.offset += len(batch)

    def close(self) -> None:
        self._file.close()


def create_segment(
    *, disk: Disk, directory: str, number: int, size_bytes: int, salt: bytes, format_: int = PLAIN
) -> Segment:
    """Durably create a zero-filled segment, replacing any segment with the same number.

    Raises:
        OSError: the disk failed. The temporary file is removed.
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
    """A segment that has been read into memory for recovery.

    Raises:
        OSError: the file cannot be read.
        ValueError: the header is corrupt, or the file size does not match it.
    """

    __slots__ = ("_disk", "_file", "_layout", "_reader", "_seed", "data", "number", "path")

    def __init__(self, *, disk: Disk, directory: str, number: int) -> None:
        self.path = f"{directory}/{segment_name(number)}"
        self.number = number
        self._disk = disk
        self._reader = BadSectorReader(disk, self.path)
        self._file = self._reader.file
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
            raise ValueError(f"invalid segment size: {size_bytes} bytes")
        return self._reader.pread(size_bytes, 0)

    @property
    def format(self) -> int:
        return self._layout.format

    def batch_at(self, offset: int) -> Batch | None:
        """Return the batch at `offset`, or None if it does not verify."""
        return self._layout.batch_at(self.data, self._seed, offset)

    def heads_after(self, offset: int) -> Iterator[tuple[int, BatchHead]]:
        """Scan from `offset` on, across corrupt regions, and yield (offset, header) for each valid header."""
        at = self.data.find(MAGIC, offset)
        while at >= 0:
            head = self._layout.head_at(self.data, self._seed, at)
            if head is not None:
                yield at, head
            at = self.data.find(MAGIC, at + 1)

    def head_at(self, offset: int) -> BatchHead | None:
        """Return the batch header at `offset`, or None if it does not verify."""
        return self._layout.head_at(self.data, self._seed, offset)

    def end_of(self, head: BatchHead, offset: int) -> int:
        """Return the offset of the next batch, given the header of the batch at `offset`."""
        return self._layout.end_of(head, offset)

    def is_torn(self, offset: int) -> bool:
        """Whether the invalid batch at `offset` may be a torn write rather than corruption."""
        if self.format == PLAIN and self.data[offset] and self._reader.has_bad_pages_from(offset):
            return False  # format 1 cannot tell, but a bad sector means that the disk lost data
        return self._layout.is_torn(self.data, self._seed, offset)

    def written_end(self) -> int:
        """Return the offset just past the last nonzero byte."""
        return written_end(self.data)

    def reopen(self, *, offset: int, rewrite_from: int) -> Segment:
        """Zero everything from `offset` on, make the rest durable, and return the segment for appending.

        The bytes from `rewrite_from` to `offset` are written again, because readable does not mean durable.
        The writer may have been killed before its fsync, or the fsync may have failed, after which the kernel
        can treat unwritten pages as clean. The replica would acknowledge that batch, and lose it at the next
        power failure.

        An earlier attempt to zero the tail may have failed in the same way, so the tail is read with direct
        I/O.

        Raises:
            OSError: the disk failed.
        """
        with contextlib.closing(BadSectorReader(self._disk, self.path, is_direct=True)) as directly:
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


def read_salt(disk: Disk, directory: str, number: int) -> bytes:
    """Return a segment's salt, or nothing if its header is corrupt. Raises OSError."""
    with contextlib.closing(BadSectorReader(disk, f"{directory}/{segment_name(number)}")) as file:
        header = file.pread(HEADER_BYTES, 0)
    return b"" if _header_crc(header) is None else bytes(_HEADER.unpack_from(header)[-1])


def _header_crc(data: bytes) -> int | None:
    """Return the CRC of the header that starts `data`, or None if the header is truncated or corrupt."""
    crc_at = HEADER_BYTES - _CRC.size
    crc = zlib.crc32(data[:crc_at])
    return crc if data[crc_at:HEADER_BYTES] == _CRC.pack(crc) else None


def _verified_header(data: bytes, number: int) -> tuple[int, BatchLayout]:
    """Verify a segment header, and return its CRC and the batch format. Raises ValueError."""
    seed = _header_crc(data)
    if seed is None or len(data) == HEADER_BYTES:
        raise ValueError("the segment header is corrupt")
    magic, format_, stored_number, size_bytes, _salt = _HEADER.unpack_from(data)
    if magic != _HEADER_MAGIC:
        raise ValueError("the segment header is corrupt")
    if format_ not in LAYOUTS:
        raise NewerFormat(format_, max(LAYOUTS))
    if stored_number != number:
        raise ValueError(f"the header belongs to segment {stored_number}")
    if size_bytes != len(data):
        raise ValueError(f"the file has {len(data)} bytes, but its header says {size_bytes}")
    return seed, LAYOUTS[format_]


def check_segment(data: bytes, number: int, end: int) -> Iterator[int]:
    """Verify a segment up to offset `end`. Without a known end, zeroed batches would look like unused space.

    A segment may hold 50,000 batches, so this works in steps, and yields the number of bytes checked in each.

    Raises:
        ValueError: the segment is corrupt.
    """
    seed, layout = _verified_header(data, number)
    at = yielded = HEADER_BYTES
    while at < end and (batch := layout.batch_at(data, seed, at)) is not None:
        at = batch.end
        if at - yielded >= CHECKED_BYTES:
            yield at - yielded
            yielded = at
    if at < end:
        raise ValueError(f"corrupt batch at byte {at}")
