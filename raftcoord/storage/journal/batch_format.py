"""How batches stand in a journal file, in its two formats, and what can be said of one that does not verify.

    format 1: head (magic, body length, batch number, CRC of the body, CRC of these four), body
    format 2: head (as above, with what the replica has reached), body; stamps between, as told below

A disk writes a sector whole or not at all, and a file is all zeros before it is written. So format 2 has
stamps, which are not zero: the last byte of each sector that a batch covers, of its head, and of the batch.
If a stamp is missing, the write never arrived as a whole: it is torn, and was never acknowledged. If all are
there, and the batch does not verify, it is damaged.

Invariants:
  1. The CRC of a head depends on its offset and on the file's header (with its salt): bytes that only look
     like a batch, e.g. a copy of one inside a user's value, do not verify.
  2. A head stands before its body is read, and says what the whole journal reached with this batch.
  3. Batches of format 2 begin at multiples of 8. So no stamp can part the magic of a head.
"""

from __future__ import annotations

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
_PLAIN_HEAD: Final = struct.Struct("<4sIQI")  # magic, body length in bytes, batch number, CRC of the body
_STAMPED_HEAD: Final = struct.Struct("<4sIQIQQQ")  # as above; term, term and index of the last entry
_ALIGNMENT: Final = 8
_HEAD_BYTES_MAX: Final = 64  # with stamps
_U32: Final = 0xFFFFFFFF


class BatchHead(NamedTuple):
    """A head that verifies. `reached` is None in format 1."""

    number: int
    body_bytes: int
    body_crc: int
    durable_mark: DurableMark | None


class Batch(NamedTuple):
    """A batch that verifies; `end` is where the next one begins."""

    number: int
    body: bytes
    end: int


class BatchLayout(Protocol):
    """One format of batches. Offsets count from the start of the file, whose header has the CRC `seed`."""

    format: int

    def encode(self, body: bytes, number: int, durable_mark: DurableMark, seed: int, offset: int) -> bytes:
        """Return the bytes of a batch, up to where the next one begins."""

    def head_at(self, data: bytes, seed: int, offset: int) -> BatchHead | None:
        """Return the head at an offset if it verifies."""

    def batch_at(self, data: bytes, seed: int, offset: int) -> Batch | None:
        """Return the batch at an offset if all of it verifies."""

    def end_of(self, head: BatchHead, offset: int) -> int:
        """Return where the next batch begins, if a batch with this head begins at an offset."""

    def is_torn(self, data: bytes, seed: int, offset: int) -> bool:
        """Whether what stands at an offset, and does not verify, may be a write that never arrived whole."""

    def batch_bytes(self, body_bytes: int) -> int:
        """Return at least as many bytes as a batch with such a body takes."""

    def body_bytes_max(self, free_bytes: int) -> int:
        """Return how large a body may be that certainly fits."""


class _Plain:
    """Format 1. Whatever does not verify at the end may be torn."""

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
    """Format 2."""

    format = STAMPED
    _head_bytes = _STAMPED_HEAD.size + _CRC.size + len(STAMP)

    def encode(self, body: bytes, number: int, durable_mark: DurableMark, seed: int, offset: int) -> bytes:
        head = _STAMPED_HEAD.pack(_MAGIC, len(body), number, zlib.crc32(body), *durable_mark)
        check = _CRC.pack(zlib.crc32(head, (seed + offset) & _U32))
        logical = b"".join((head, check, STAMP, body))
        step, first = SECTOR_BYTES - 1, _first_stamp(offset)
        if len(logical) <= first:
            return logical + STAMP + bytes(-(offset + len(logical) + 1) % _ALIGNMENT)
        padding = bytes(-(offset + _stamped_bytes(len(logical), offset)) % _ALIGNMENT)
        view = memoryview(logical)
        parts = [view[at : at + step] for at in range(first, len(logical), step)]
        return STAMP.join((view[:first], *parts, padding))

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
            raw = raw[:-1]  # the stamp of the head is the last byte of what can be judged
        return not raw or raw[0] == 0 or raw[-1] == 0 or 0 in raw[_first_stamp(offset) :: SECTOR_BYTES]

    def batch_bytes(self, body_bytes: int) -> int:
        logical = self._head_bytes + body_bytes
        return logical + logical // (SECTOR_BYTES - 1) + 2 + _ALIGNMENT

    def body_bytes_max(self, free_bytes: int) -> int:
        return free_bytes - free_bytes // SECTOR_BYTES - 2 - _ALIGNMENT - self._head_bytes


def _first_stamp(offset: int) -> int:
    """Return how far behind an offset the next sector ends: its last byte is a stamp."""
    return SECTOR_BYTES - 1 - offset % SECTOR_BYTES


def _stamped_bytes(length: int, offset: int) -> int:
    """Return how many bytes `length` bytes take with their stamps."""
    return length + 1 + max(0, -(-(length - _first_stamp(offset)) // (SECTOR_BYTES - 1)))


def _without_stamps(data: bytes, offset: int, length: int) -> bytes | None:
    """Return `length` bytes without the stamps of their sectors; None if these are not all there."""
    raw = bytearray(memoryview(data)[offset : offset + _stamped_bytes(length, offset)])
    first = _first_stamp(offset)
    stamps = raw[first::SECTOR_BYTES]
    if stamps.count(STAMP) != len(stamps):
        return None
    del raw[first::SECTOR_BYTES]
    return bytes(memoryview(raw)[:length]) if len(raw) >= length else None


def repaired_head_at(layout: BatchLayout, data: bytes, seed: int, offset: int) -> BatchHead | None:
    """Return the head at an offset also if one of its bits has flipped: its CRC tells which one."""
    start = offset - offset % SECTOR_BYTES  # stamps stand in the same places, counted from here
    window = bytearray(data[start : offset + _HEAD_BYTES_MAX])
    seed, offset = seed + start, offset - start
    for at in range(offset, len(window)):
        for bit in range(8):
            window[at] ^= 1 << bit
            head = layout.head_at(bytes(window), seed, offset)
            if head is not None:
                return head
            window[at] ^= 1 << bit
    return None


LAYOUTS: Final[dict[int, BatchLayout]] = {PLAIN: _Plain(), STAMPED: _Stamped()}
MAGIC: Final = _MAGIC
