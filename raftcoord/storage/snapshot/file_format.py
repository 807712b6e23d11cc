"""The snapshot file format.

    header:      magic, version, index, term, membership length, header CRC
    membership:  encoded membership, CRC; omitted if its length is zero
    each chunk:  length, CRC, data
    footer:      zero length, CRC of all chunk headers, chunk count, footer CRC

Invariants:
  1. Each chunk is one unmodified, nonempty slice of the serialized state machine.
  2. The footer covers the count, order and CRCs of the chunks, and ends the file. So a file that was
     truncated, extended or spliced from other files does not verify.

Version 1 has no membership section, and is still readable.
"""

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
_CHUNK: Final = struct.Struct("<II")  # length, CRC
_COUNT: Final = struct.Struct("<Q")
HEADER_BYTES: Final = _HEADER.size + _CRC.size
_FOOTER_BYTES: Final = _CHUNK.size + _COUNT.size + _CRC.size


class SnapshotHeader(msgspec.Struct, frozen=True):
    """The last entry that a snapshot covers, and the encoded membership as of that entry."""

    index: int
    term: int
    members: bytes = b""
    chunks_at: int = HEADER_BYTES  # file offset of the first chunk

    def encode(self) -> bytes:
        head = _HEADER.pack(_MAGIC, FORMAT_VERSION, self.index, self.term, len(self.members))
        members = self.members + _CRC.pack(zlib.crc32(self.members)) if self.members else b""
        return head + _CRC.pack(zlib.crc32(head)) + members


class ChunkWriter:
    """Encodes state machine slices as chunks, and produces the footer."""

    __slots__ = ("_count", "_heads_crc")

    def __init__(self) -> None:
        self._count = 0
        self._heads_crc = 0

    def __repr__(self) -> str:
        return f"<ChunkWriter chunks={self._count}>"

    def encode(self, slices: Iterable[bytes]) -> bytes:
        """Encode each slice as a chunk. Raises ValueError if a slice is too large."""
        parts: list[bytes] = []
        for data in slices:
            if len(data) > CHUNK_BYTES_MAX:
                raise ValueError(f"snapshot slice is too large: {len(data)} bytes (limit {CHUNK_BYTES_MAX})")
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
    """Read and verify the header.

    Raises:
        ValueError: the header is corrupt, or has an unknown format version.
        OSError: the disk failed.
    """
    data = file.pread(HEADER_BYTES, 0)
    version = _VERSION.unpack_from(data)[1] if len(data) >= _VERSION.size else 0
    header = _HEADER_1 if version == 1 else _HEADER
    if len(data) < header.size + _CRC.size or _CRC.unpack_from(data, header.size) != (
        zlib.crc32(data[: header.size]),
    ):
        raise ValueError("the snapshot header is corrupt")
    magic, version, index, term, *lengths = header.unpack_from(data)
    if magic != _MAGIC:
        raise ValueError("not a snapshot file")
    if version not in (1, FORMAT_VERSION):
        raise NewerFormat(version, FORMAT_VERSION)
    length, at = sum(lengths), header.size + _CRC.size
    if not length:
        return SnapshotHeader(index, term, chunks_at=at)
    part = file.pread(length + _CRC.size, at) if length <= MEMBERS_BYTES_MAX else b""
    if len(part) < length + _CRC.size or _CRC.unpack_from(part, length) != (zlib.crc32(part[:length]),):
        raise ValueError("the membership section is corrupt")
    return SnapshotHeader(index, term, part[:length], at + length + _CRC.size)


def read_chunks(file: ReadableFile) -> Iterator[bytes]:
    """Yield each chunk after verifying it. The footer is verified when the iterator is exhausted.

    Raises:
        ValueError: the file is corrupt. Discard the chunks yielded so far.
        OSError: the disk failed.
    """
    size_bytes, at = file.size(), read_header(file).chunks_at
    count = heads_crc = 0
    ahead = file.pread(_FOOTER_BYTES, at)  # starts with the next chunk header, or is the footer
    while len(ahead) == _FOOTER_BYTES:
        length, crc = _CHUNK.unpack_from(ahead)
        if length == 0:
            break
        if length > CHUNK_BYTES_MAX or at + _CHUNK.size + length > size_bytes:
            raise ValueError(f"invalid chunk length: {length} bytes")
        heads_crc = zlib.crc32(ahead[: _CHUNK.size], heads_crc)
        at += _CHUNK.size
        both = file.pread(length + _FOOTER_BYTES, at)
        data, ahead = both[:length], both[length:]
        if zlib.crc32(data) != crc:
            raise ValueError(f"checksum mismatch in chunk {count}")
        count += 1
        at += length
        yield data
    if len(ahead) < _FOOTER_BYTES:
        raise ValueError("the file is truncated")
    if ahead != _footer(count, heads_crc):
        raise ValueError("the footer is corrupt")
    if at + _FOOTER_BYTES != size_bytes:
        raise ValueError("unexpected data after the footer")
