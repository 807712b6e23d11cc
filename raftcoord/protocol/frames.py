"""Length-prefixed frames: a 4-byte big-endian length, then that many bytes of msgpack.

Invariants:
  1. A length over the bound is refused before anything is allocated for it.
  2. A frame is msgpack of exactly one value; trailing bytes or other damage raise `FrameError`.
  3. Decoding never creates anything but plain values: extension types are refused.
  4. A megabyte has room for a million lists, each of which takes longer to make than to send. Whoever decodes
     what others sent bounds its size, or the number of its parts (`PartCounter`).
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sized
from typing import Any, Final, TypeVar

import msgpack
import msgspec

from raftcoord.protocol.errors import BadRequest

PROTOCOL_VERSION: Final = 2
MAGIC: Final = "raftcoord"
HEADER_BYTES: Final = 4
_LENGTH: Final = struct.Struct(">I")
FRAME_BYTES_MAX: Final = 8 * 1024 * 1024
_ITEMS_MAX: Final = 1_000_000
_Container = TypeVar("_Container", bound=Sized)
_encode: Final = msgspec.msgpack.Encoder().encode


class FrameError(BadRequest):
    """The peer sent a malformed frame; its connection is closed."""


def encode_frame(message: Any) -> bytes:
    """Return one message as a frame, length prefix included."""
    payload = _encode(message)
    return len(payload).to_bytes(HEADER_BYTES, "big") + payload


def _reject_extension(code: int, data: bytes) -> Any:
    raise ValueError(f"extension type {code} of {len(data)} bytes")


class TooManyParts(Exception):
    """A packed value has more parts than were allowed."""


class PartCounter:
    """Counts what a packed value consists of, while it is decoded: `count` is a hook for msgpack.

    Attributes:
        left: how many parts there may still be. A list or dict counts as two, as long as it takes; then come
            its items.
    """

    __slots__ = ("remaining",)

    def __init__(self, parts_max: int) -> None:
        self.remaining = parts_max

    def __repr__(self) -> str:
        return f"<PartCounter left={self.remaining}>"

    def count(self, container: _Container) -> _Container:
        """Count a list or dict, and return it. Raises `TooManyParts`."""
        self.remaining -= 2 + len(container)
        if self.remaining < 0:
            raise TooManyParts
        return container


def decode_payload(payload: bytes | memoryview, parts_max: int | None = None) -> Any:
    """Return the value that a frame's payload carries.

    Raises:
        FrameError: the payload is not exactly one msgpack value.
        TooManyParts: it has more than `parts_max`.
    """
    hook = None if parts_max is None else PartCounter(parts_max).count
    # An array cannot have more items than the payload has bytes, whatever its header claims. The decoder
    # would allocate room for the claimed number at once, in each of up to 1024 levels.
    items_max = len(payload)
    if items_max > _ITEMS_MAX:
        items_max = _ITEMS_MAX
    try:
        return msgpack.unpackb(
            payload,
            raw=False,
            use_list=True,
            strict_map_key=False,
            timestamp=1,  # a float: the one extension that the decoder interprets without asking the hook
            ext_hook=_reject_extension,
            max_array_len=items_max,
            max_map_len=items_max,
            list_hook=hook,
            object_hook=hook,
        )
    except (ValueError, TypeError, msgpack.UnpackException, RecursionError) as error:
        raise FrameError(f"malformed frame: {type(error).__name__}: {error}") from None


class FrameDecoder:
    """Cuts a byte stream into decoded frames; holds at most one incomplete frame.

    Args:
        frame_bytes_max: bound on the payload of one frame.
        decode: makes a message of a payload, or raises `FrameError`.

    Both may be replaced later, e.g. after a handshake.

    Attributes:
        buffered_bytes: how many bytes of an incomplete frame are held.
    """

    __slots__ = ("_buffer", "buffered_bytes", "decode", "frame_bytes_max")

    def __init__(
        self, frame_bytes_max: int = FRAME_BYTES_MAX, decode: Callable[[bytes], Any] = decode_payload
    ) -> None:
        self._buffer = bytearray()
        self.buffered_bytes = 0
        self.frame_bytes_max = frame_bytes_max
        self.decode = decode

    def __repr__(self) -> str:
        return f"<FrameDecoder buffered={self.buffered_bytes} max={self.frame_bytes_max}>"

    def feed(self, data: bytes) -> list[Any]:
        """Add bytes from the wire and return the messages that are now complete, in order.

        Raises:
            FrameError: a frame is over the bound or malformed; the stream cannot be continued.
        """
        buffer = self._buffer
        if (
            not buffer
            and int.from_bytes(data[:HEADER_BYTES], "big") == len(data) - HEADER_BYTES <= self.frame_bytes_max
        ):
            return [self.decode(data[HEADER_BYTES:])]  # the usual case: one whole frame
        if buffer:
            buffer += data
            source: bytes | bytearray = buffer
        else:
            source = data  # the common case: whole frames, no copy
        messages, decode = [], self.decode
        position, end, length_max, length_at = 0, len(source), self.frame_bytes_max, _LENGTH.unpack_from
        while (start := position + HEADER_BYTES) <= end:
            stop = start + length_at(source, position)[0]
            if stop - start > length_max:
                raise FrameError(f"frame of {stop - start} bytes is over the limit of {length_max}")
            if stop > end:
                break
            payload = source[start:stop]
            messages.append(decode(payload if type(payload) is bytes else bytes(payload)))
            position = stop
        if source is buffer:
            del buffer[:position]
            self.buffered_bytes = len(buffer)
        elif position < end:
            buffer += data[position:]
            self.buffered_bytes = len(buffer)
        return messages
