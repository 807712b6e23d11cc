"""The format of a snapshot file.

    header: magic, version, index, term, length of the part about members, CRC of these
            that part, and its CRC; neither if its length is zero
    chunk:  length, CRC; that many bytes
    footer: zero length, CRC of all chunk heads, number of chunks, CRC of these

Invariants:
  1. A chunk is one slice of the state machine, unchanged; none is empty.
  2. The footer covers the number, the order and the CRCs of the chunks, and ends the file. So a file that is
     cut, extended, or combined from others does not verify.

Version 1 had no part about members. Its files can be read.
"""

from __future__ import annotations

import contextlib
import struct
import zlib
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from raftcoord.storage.bad_sectors import ReadableFile
from raftcoord.storage.errors import NewerFormat

CHUNK_BYTES_MAX: Final = 64 * 1024 * 1024
FORMAT_VERSION: Final = 2
MEMBERS_BYTES_MAX: Final = 1024 * 1024

_MAGIC: Final = b"raftsnap"
_VERSION: Final = struct.Struct("<8sI")
_HEADER: Final = struct.Struct("<8sIQQI")
_HEADER_1: Final = struct.Struct("<8sIQQ")
_CRC: Final = struct.Struct("<I")
_CHUNK: Final = struct.Struct("<II")  # length in bytes, CRC
_COUNT: Final = struct.Struct("<Q")
HEADER_BYTES: Final = _HEADER.size + _CRC.size
_FOOTER_BYTES: Final = _CHUNK.size + _COUNT.size + _CRC.size
_BIT_FLIP_SEARCH_BYTES: Final = 4096  # in which a flipped bit is sought


class SnapshotHeader(msgspec.Struct, frozen=True):
    """The last entry that a snapshot file covers, and the members as of that entry, as bytes."""

    index: int
    term: int
    members: bytes = b""
    chunks_at: int = HEADER_BYTES  # where the chunks begin in the file

    def encode(self) -> bytes:
        head = _HEADER.pack(_MAGIC, FORMAT_VERSION, self.index, self.term, len(self.members))
        members = self.members + _CRC.pack(zlib.crc32(self.members)) if self.members else b""
        return head + _CRC.pack(zlib.crc32(head)) + members


class ChunkWriter:
    """Turns slices into the bytes that follow the header."""

    __slots__ = ("_count", "_heads_crc")

    def __init__(self) -> None:
        self._count = 0
        self._heads_crc = 0

    def __repr__(self) -> str:
        return f"<ChunkWriter chunks={self._count}>"

    def encode(self, slices: Iterable[bytes]) -> bytes:
        """Return chunks for the slices, in order. Raises ValueError if a slice is too large."""
        parts: list[bytes] = []
        for data in slices:
            if len(data) > CHUNK_BYTES_MAX:
                raise ValueError(f"a slice of {len(data)} bytes; at most {CHUNK_BYTES_MAX} can be stored")
            head = _CHUNK.pack(len(data), zlib.crc32(data))
            self._heads_crc = zlib.crc32(head, self._heads_crc)
            self._count += 1
            parts += (head, data)
        return b"".join(parts)

    def footer(self) -> bytes:
        return _footer(self._count, self._heads_crc)


def _footer(count: int, heads_crc: int) -> bytes:
    body = _CHUNK.pack(0, heads_crc) + _COUNT.pack(count)
    return body + _CRC.pack(zlib.crc32(body))


def read_header(file: ReadableFile) -> SnapshotHeader:
    """Return the verified header.

    Raises:
        ValueError: it does not verify, or has another format version.
        OSError: the disk failed.
    """
    data = file.pread(HEADER_BYTES, 0)
    version = _VERSION.unpack_from(data)[1] if len(data) >= _VERSION.size else 0
    header = _HEADER_1 if version == 1 else _HEADER
    if len(data) < header.size + _CRC.size or _CRC.unpack_from(data, header.size) != (
        zlib.crc32(data[: header.size]),
    ):
        raise ValueError("the header does not verify")
    magic, version, index, term, *lengths = header.unpack_from(data)
    if magic != _MAGIC:
        raise ValueError("this is not a snapshot file")
    if version not in (1, FORMAT_VERSION):
        raise NewerFormat(version, FORMAT_VERSION)
    length, at = sum(lengths), header.size + _CRC.size
    if not length:
        return SnapshotHeader(index, term, chunks_at=at)
    part = file.pread(length + _CRC.size, at) if length <= MEMBERS_BYTES_MAX else b""
    if len(part) < length + _CRC.size or _CRC.unpack_from(part, length) != (zlib.crc32(part[:length]),):
        raise ValueError("the part about members does not verify")
    return SnapshotHeader(index, term, part[:length], at + length + _CRC.size)


def repaired_header(file: ReadableFile) -> SnapshotHeader | None:
    """Return the header also if one of its bits has flipped: its CRCs tell which one. Raises OSError."""
    start = _FilePrefix(bytearray(file.pread(_BIT_FLIP_SEARCH_BYTES, 0)))
    with contextlib.suppress(ValueError):
        return read_header(start)
    for place in range(8 * len(start.data)):
        start.data[place // 8] ^= 1 << place % 8
        with contextlib.suppress(ValueError):
            return read_header(start)
        start.data[place // 8] ^= 1 << place % 8
    return None


class _FilePrefix(msgspec.Struct, frozen=True):
    """The first bytes of a file, in memory."""

    data: bytearray

    def pread(self, length: int, offset: int) -> bytes:
        return bytes(self.data[offset : offset + length])

    def size(self) -> int:
        return len(self.data)


def read_chunks(file: ReadableFile) -> Iterator[bytes]:
    """Yield the chunks, each verified; the last step verifies the footer.

    Raises:
        ValueError: a part does not verify; discard all chunks.
        OSError: the disk failed.
    """
    size_bytes, at = file.size(), read_header(file).chunks_at
    count = heads_crc = 0
    ahead = file.pread(_FOOTER_BYTES, at)  # the head of the next chunk and what follows it, or the footer
    while len(ahead) == _FOOTER_BYTES:
        length, crc = _CHUNK.unpack_from(ahead)
        if length == 0:
            break
        if length > CHUNK_BYTES_MAX or at + _CHUNK.size + length > size_bytes:
            raise ValueError(f"a chunk of {length} bytes does not fit the file")
        heads_crc = zlib.crc32(ahead[: _CHUNK.size], heads_crc)
        at += _CHUNK.size
        both = file.pread(length + _FOOTER_BYTES, at)
        data, ahead = both[:length], both[length:]
        if zlib.crc32(data) != crc:
            raise ValueError(f"chunk {count} does not verify")
        count += 1
        at += length
        yield data
    if len(ahead) < _FOOTER_BYTES:
        raise ValueError("the file ends too early")
    if ahead != _footer(count, heads_crc):
        raise ValueError("the footer does not verify")
    if at + _FOOTER_BYTES != size_bytes:
        raise ValueError("bytes follow the footer")
