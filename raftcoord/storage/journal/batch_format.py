"""On-disk formats of WAL batches, and how to tell a torn write from corruption.

    format 1: header (magic, body length, batch number, body CRC, header CRC), body
    format 2: the same, with the durable mark in the header, and with stamps

A disk writes each sector atomically, and a segment is zero-filled before use. Format 2 relies on both. It
puts a nonzero *stamp* byte at the end of every sector that the batch covers, of the header, and of the batch.
If a stamp is zero, part of the write never reached the disk: the batch is torn, and was never acknowledged.
If all stamps are present and a checksum fails, the batch is corrupt.

Invariants:
  1. The header CRC is seeded with the batch's offset and the salted segment header. So bytes that only look
     like a batch, such as a copy of one inside a user's value, do not verify.
  2. A header can be verified without its body, and holds the durable mark of the whole WAL as of its batch.
  3. Format 2 batches are aligned to 8 bytes, so a stamp never splits the magic.
"""

import struct
import zlib
from typing import Final, NamedTuple, Protocol

from raftcoord.storage.errors import DurableMark

SECTOR_BYTES: Final = 512
STAMP: Final = b"\xb7"
PLAIN: Final = 1
STAMPED: Final = 2

_MAGIC: Final = b"\xb7RcB"
_CRC: Final = struct.Struct("<I")
_PLAIN_HEAD: Final = struct.Struct("<4sIQI")  # magic, body length, batch number, body CRC
_STAMPED_HEAD: Final = struct.Struct("<4sIQIQQQ")  # plus current term, last entry's term and index
_SECTOR_DATA_BYTES: Final = SECTOR_BYTES - len(STAMP)
_ALIGNMENT: Final = 8
_U32: Final = 0xFFFFFFFF


class BatchHead(NamedTuple):
    """A verified batch header. `durable_mark` is None in format 1."""

    number: int
    body_bytes: int
    body_crc: int
    durable_mark: DurableMark | None


class Batch(NamedTuple):
    """A verified batch. `end` is the offset of the next batch."""

    number: int
    body: bytes
    end: int


class BatchLayout(Protocol):
    """A batch format. Offsets are relative to the segment file, and `seed` is its header's CRC."""

    format: int

    def encode(self, body: bytes, number: int, durable_mark: DurableMark, seed: int, offset: int) -> bytes:
        """Encode a batch to be written at `offset`, including padding."""

    def head_at(self, data: bytes, seed: int, offset: int) -> BatchHead | None:
        """Return the batch header at `offset`, or None if it does not verify."""

    def batch_at(self, data: bytes, seed: int, offset: int) -> Batch | None:
        """Return the batch at `offset`, or None if any part of it does not verify."""

    def end_of(self, head: BatchHead, offset: int) -> int:
        """Return the offset of the next batch, given the header of the batch at `offset`."""

    def is_torn(self, data: bytes, seed: int, offset: int) -> bool:
        """Whether the invalid batch at `offset` may be a torn write rather than corruption."""

    def batch_bytes(self, body_bytes: int) -> int:
        """Return an upper bound for the encoded size of a batch with a body of this size."""

    def body_bytes_max(self, free_bytes: int) -> int:
        """Return a body size that is guaranteed to fit into `free_bytes`."""


class _Plain:
    """Format 1. It has no stamps, so any invalid last batch may be a torn write."""

    format = PLAIN
    _head_bytes = _PLAIN_HEAD.size + _CRC.size

    def encode(self, body: bytes, number: int, durable_mark: DurableMark, seed: int, offset: int) -> bytes:
        head = _PLAIN_HEAD.pack(_MAGIC, len(body), number, zlib.crc32(body))
        return b"".join((head, _CRC.pack(zlib.crc32(head, (seed + offset) & _U32)), body))

    def head_at(self, data: bytes, seed: int, offset: int) -> BatchHead | None:
        if offset + self._head_bytes > len(data):
            return None
        magic, body_bytes, number, body_crc = _PLAIN_HEAD.unpack_from(data, offset)
        check = zlib.crc32(data[offset : offset + _PLAIN_HEAD.size], (seed + offset) & _U32)
        if magic != _MAGIC or _CRC.unpack_from(data, offset + _PLAIN_HEAD.size) != (check,):
            return None
        return BatchHead(number, body_bytes, body_crc, None)

    def batch_at(self, data: bytes, seed: int, offset: int) -> Batch | None:
        head = self.head_at(data, seed, offset)
        if head is None:
            return None
        start, end = offset + self._head_bytes, self.end_of(head, offset)
        body = data[start:end]
        if len(body) < head.body_bytes or zlib.crc32(body) != head.body_crc:
            return None
        return Batch(head.number, body, end)

    def end_of(self, head: BatchHead, offset: int) -> int:
        return offset + self._head_bytes + head.body_bytes

    def is_torn(self, data: bytes, seed: int, offset: int) -> bool:
        return True

    def batch_bytes(self, body_bytes: int) -> int:
        return self._head_bytes + body_bytes

    def body_bytes_max(self, free_bytes: int) -> int:
        return free_bytes - self._head_bytes


class _Stamped:
    """Format 2, with stamps and the durable mark."""

    format = STAMPED
    _head_bytes = _STAMPED_HEAD.size + _CRC.size + len(STAMP)

    def encode(self, body: bytes, number: int, durable_mark: DurableMark, seed: int, offset: int) -> bytes:
        head = _STAMPED_HEAD.pack(_MAGIC, len(body), number, zlib.crc32(body), *durable_mark)
        logical = b"".join((head, _CRC.pack(zlib.crc32(head, (seed + offset) & _U32)), STAMP, body))
        length, first = len(logical), _first_stamp(offset)
        if length <= first:
            return logical + STAMP + bytes(-(offset + length + 1) % _ALIGNMENT)
        view = memoryview(logical)
        rest = [view[at : at + _SECTOR_DATA_BYTES] for at in range(first, length, _SECTOR_DATA_BYTES)]
        padding = bytes(-(offset + length + len(rest) + 1) % _ALIGNMENT)  # a stamp follows each part
        return STAMP.join((view[:first], *rest, padding))

    def head_at(self, data: bytes, seed: int, offset: int) -> BatchHead | None:
        head = _without_stamps(data, offset, self._head_bytes)
        if head is None or not head.startswith(_MAGIC):
            return None
        check = zlib.crc32(head[: _STAMPED_HEAD.size], (seed + offset) & _U32)
        if head[_STAMPED_HEAD.size :] != _CRC.pack(check) + STAMP:
            return None
        _, body_bytes, number, body_crc, *durable_mark = _STAMPED_HEAD.unpack_from(head)
        return BatchHead(number, body_bytes, body_crc, DurableMark(*durable_mark))

    def end_of(self, head: BatchHead, offset: int) -> int:
        end = offset + _stamped_bytes(self._head_bytes + head.body_bytes, offset)
        return end + -end % _ALIGNMENT

    def batch_at(self, data: bytes, seed: int, offset: int) -> Batch | None:
        head = self.head_at(data, seed, offset)
        if head is None:
            return None
        logical = _without_stamps(data, offset, self._head_bytes + head.body_bytes)
        if logical is None:
            return None
        body = logical[self._head_bytes :]
        last, end = offset + _stamped_bytes(len(logical), offset) - 1, self.end_of(head, offset)
        if zlib.crc32(body) != head.body_crc or data[last:end] != STAMP.ljust(end - last, b"\0"):
            return None
        return Batch(head.number, body, end)

    def is_torn(self, data: bytes, seed: int, offset: int) -> bool:
        head = self.head_at(data, seed, offset)
        length = self._head_bytes + (0 if head is None else head.body_bytes)
        raw = data[offset : offset + _stamped_bytes(length, offset)]
        if head is None:
            raw = raw[:-1]  # the body length is unknown, so check only up to the header's stamp
        return not raw or raw[0] == 0 or raw[-1] == 0 or 0 in raw[_first_stamp(offset) :: SECTOR_BYTES]

    def batch_bytes(self, body_bytes: int) -> int:
        logical = self._head_bytes + body_bytes
        return logical + logical // _SECTOR_DATA_BYTES + 2 + _ALIGNMENT

    def body_bytes_max(self, free_bytes: int) -> int:
        return free_bytes - free_bytes // SECTOR_BYTES - 2 - _ALIGNMENT - self._head_bytes


def _first_stamp(offset: int) -> int:
    """Return the distance from `offset` to the last byte of its sector, which is a stamp."""
    return _SECTOR_DATA_BYTES - offset % SECTOR_BYTES


def _stamped_bytes(length: int, offset: int) -> int:
    """Return the size of `length` bytes at `offset` once stamps are inserted."""
    return length + 1 + max(0, -(-(length - _first_stamp(offset)) // _SECTOR_DATA_BYTES))


def _without_stamps(data: bytes, offset: int, length: int) -> bytes | None:
    """Read `length` bytes at `offset` and strip the sector stamps. Return None if a stamp is missing."""
    raw = bytearray(memoryview(data)[offset : offset + _stamped_bytes(length, offset)])
    first = _first_stamp(offset)
    stamps = raw[first::SECTOR_BYTES]
    if stamps.count(STAMP) != len(stamps):
        return None
    del raw[first::SECTOR_BYTES]
    return bytes(memoryview(raw)[:length]) if len(raw) >= length else None


LAYOUTS: Final[dict[int, BatchLayout]] = {PLAIN: _Plain(), STAMPED: _Stamped()}
MAGIC: Final = _MAGIC
