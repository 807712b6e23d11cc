"""Message framing: a 4-byte big-endian length, followed by that many bytes of MessagePack.

Invariants:
  1. An oversized length is rejected before any memory is allocated for it.
  2. A frame holds exactly one MessagePack value. Trailing bytes or malformed data raise `FrameError`.
  3. Decoding creates only plain values. Extension types are rejected.
  4. A megabyte can hold a million empty lists, which cost far more to decode than to send. Code that decodes
     untrusted input must bound its size or its number of parts (`PartCounter`).
"""

import io
import struct
from collections.abc import Callable, Sized
from typing import Any, Final, TypeVar

import msgpack
import msgspec

from raftcoord.protocol.errors import BadRequest
from raftcoord.version import __version__

PROTOCOL_VERSION: Final = 2
MAGIC: Final = "raftcoord"
HEADER_BYTES: Final = 4
_LENGTH: Final = struct.Struct(">I")
FRAME_BYTES_MAX: Final = 8 * 1024 * 1024
_ITEMS_MAX: Final = 1_000_000
_Container = TypeVar("_Container", bound=Sized)
_encode: Final = msgspec.msgpack.Encoder().encode


class FrameError(BadRequest):
    """The peer sent a malformed frame. Its connection is closed."""


def client_hello(kind: str, options: dict[str, Any]) -> list[Any]:
    """Return a client's hello. It names the release, so that a later release can refuse it clearly."""
    return [MAGIC, PROTOCOL_VERSION, kind, {**options, "release": __version__}]


def encode_frame(message: Any) -> bytes:
    """Encode a message as a frame, including the length prefix."""
    payload = _encode(message)
    return len(payload).to_bytes(HEADER_BYTES, "big") + payload


def _reject_extension(code: int, data: bytes) -> Any:
    raise ValueError(f"unexpected extension type {code} ({len(data)} bytes)")


class TooManyParts(Exception):
    """A value exceeded its decoding budget."""


class PartCounter:
    """A decoding budget that bounds the number of parts in a value. Pass `count` to msgpack as a hook.

    Attributes:
        remaining: the unused budget. A list or dict costs two, reflecting its decoding time, plus one per
            item.
    """

    __slots__ = ("remaining",)

    def __init__(self, parts_max: int) -> None:
        self.remaining = parts_max

    def __repr__(self) -> str:
        return f"<PartCounter remaining={self.remaining}>"

    def count(self, container: _Container) -> _Container:
        """Charge for a list or dict and return it. Raises `TooManyParts` if the budget is exceeded."""
        self.remaining -= 2 + len(container)
        if self.remaining < 0:
            raise TooManyParts
        return container


def decode_payload(payload: bytes | memoryview, parts_max: int | None = None) -> Any:
    """Decode the payload of a frame.

    Raises:
        FrameError: the payload is not exactly one MessagePack value.
        TooManyParts: the value has more than `parts_max` parts.
    """
    hook = None if parts_max is None else PartCounter(parts_max).count
    # An array cannot have more items than the payload has bytes, whatever its header claims. Without this
    # cap, the decoder would preallocate the claimed length at each of up to 1024 nesting levels.
    items_max = len(payload)
    if items_max > _ITEMS_MAX:
        items_max = _ITEMS_MAX
    try:
        return msgpack.unpackb(
            payload,
            raw=False,
            use_list=True,
            strict_map_key=False,
            timestamp=1,  # as a float: this is the only extension that bypasses `ext_hook`
            ext_hook=_reject_extension,
            max_array_len=items_max,
            max_map_len=items_max,
            list_hook=hook,
            object_hook=hook,
        )
    except (ValueError, TypeError, msgpack.UnpackException, RecursionError) as error:
        raise FrameError(f"malformed frame: {type(error).__name__}: {error}") from None


class FrameDecoder:
    """An incremental decoder that splits a byte stream into messages. It buffers at most one partial frame.

    Args:
        frame_bytes_max: the maximum payload size.
        decode: converts a payload to a message, or raises `FrameError`.

    Both may be reassigned later, for example after the handshake.

    Attributes:
        buffered_bytes: the size of the buffered partial frame.
    """

    __slots__ = ("_header", "_missing_bytes", "_payload", "buffered_bytes", "decode", "frame_bytes_max")

    def __init__(
        self, frame_bytes_max: int = FRAME_BYTES_MAX, decode: Callable[[bytes], Any] = decode_payload
    ) -> None:
        self._header = b""  # an incomplete length prefix
        # An incomplete payload. `getvalue` hands over the buffer, so a large frame is copied only once.
        self._payload: io.BytesIO | None = None
        self._missing_bytes = 0  # from `_payload`
        self.buffered_bytes = 0
        self.frame_bytes_max = frame_bytes_max
        self.decode = decode

    def __repr__(self) -> str:
        return f"<FrameDecoder buffered={self.buffered_bytes} max={self.frame_bytes_max}>"

    def peek(self, count: int) -> bytes:
        """Return at most the first `count` bytes of the partial frame's payload."""
        return b"" if self._payload is None else bytes(self._payload.getbuffer()[:count])

    def feed(self, data: bytes) -> list[Any]:
        """Consume received bytes and return the messages that they complete, in order.

        Raises:
            FrameError: a frame is oversized or malformed. The stream is unusable afterwards.
        """
        if not self.buffered_bytes and (
            int.from_bytes(data[:HEADER_BYTES]) == len(data) - HEADER_BYTES <= self.frame_bytes_max
        ):
            return [self.decode(data[HEADER_BYTES:])]  # fast path: exactly one frame
        length_max, decode = self.frame_bytes_max, self.decode
        messages, position = [], 0
        if self._header:
            data, self._header = self._header + data, b""
        elif self._payload is not None:
            position = self._payload.write(memoryview(data)[: self._missing_bytes])
            self._missing_bytes -= position
            if self._missing_bytes:
                self.buffered_bytes += position
                return []
            payload, self._payload = self._payload.getvalue(), None
            self.buffered_bytes = 0
            messages.append(decode(payload))
        end, length_at = len(data), _LENGTH.unpack_from
        while (start := position + HEADER_BYTES) <= end:
            stop = start + length_at(data, position)[0]
            if stop - start > length_max:
                raise FrameError(f"frame of {stop - start} bytes exceeds the limit of {length_max} bytes")
            if stop > end:
                self._payload, self._missing_bytes = io.BytesIO(), stop - end
                self._payload.write(memoryview(data)[start:])
                break
            messages.append(decode(data[start:stop]))
            position = stop
        else:
            self._header = data[position:]
        self.buffered_bytes = end - position
        return messages
