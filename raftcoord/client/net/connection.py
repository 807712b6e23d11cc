"""One TCP connection to one replica: frames in, frames out.

Invariants:
  1. Frames leave in the order in which they were sent.
  2. After `close`, and after the peer closed, nothing more is delivered, and `on_closed` ran exactly once.
  3. A child process never writes to, shuts down or polls the sockets that it inherited.
  4. Both decoders of answers return the same for a payload that both take.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any, Final, TypeAlias

import msgspec

from raftcoord.client import forking
from raftcoord.client.logs import get_logger
from raftcoord.protocol.frames import FRAME_BYTES_MAX, FrameDecoder, FrameError, decode_payload
from raftcoord.runtime.tls import channel_binding

logger = get_logger(__name__)

WRITE_BUFFER_BYTES_MAX: Final = 1024 * 1024  # above this nothing more is sent until the peer has read

MessageHandler = Callable[[Any], None]

Response: TypeAlias = tuple[int, int, Any]  # sequence, code, payload

# Almost all payloads are a number, nothing, or a list of values: a decoder that knows what to expect takes a
# fifth of the time.
_Scalar: TypeAlias = int | float | bool | bytes | None
_decode_fast: Final = msgspec.msgpack.Decoder(tuple[int, int, _Scalar | list[_Scalar | list[_Scalar]]]).decode


def decode_message(payload: bytes) -> Response | Any:
    """Return an answer as a tuple, and the plain value of any other message: that is never a tuple.

    Raises:
        FrameError: the payload is not exactly one msgpack value.
    """
    try:
        return _decode_fast(payload)
    except (msgspec.DecodeError, MemoryError):  # a list may claim to have any length
        message = decode_payload(payload)
    if type(message) is list and len(message) == 3 and type(message[0]) is type(message[1]) is int:
        return tuple(message)
    return message


class ClientLink(asyncio.Protocol):
    """Speaks frames with `address`. Messages are as `decode_message` returns them.

    `on_message` and `on_closed` are replaced after the hello; `on_closed` may run inside `close`.
    """

    def __init__(self, address: str, on_message: MessageHandler, on_closed: Callable[[], None]) -> None:
        self.address = address
        self.on_message = on_message
        self.frame_bytes_max = FRAME_BYTES_MAX  # bound of the replica
        self.writable = False  # whether more may be sent: the buffers are not full
        self.has_received: (
            bool  # whether bytes have arrived since this was last cleared; the hello's answer sets it
        )
        self.on_closed: Callable[[], None] | None = on_closed  # None once it ran
        self.on_writable: Callable[[], None] | None = None
        self.problem: str | None = None  # with what the peer sent
        self.proof: bytes | None = None  # of the token, which is good for this connection only
        self.is_replica = False  # the peer has answered a hello
        self._decoder = FrameDecoder(decode=decode_message)
        self._out: list[bytes] = []
        self._out_bytes = 0
        self._is_paused = False  # by the transport
        self._transport: Any = None  # an asyncio.Transport in all but name: uvloop's does not inherit from it
        self._loop = asyncio.get_running_loop()

    def __repr__(self) -> str:
        state = "closed" if self.on_closed is None else "open" if self._transport else "connecting"
        return f"<ClientLink {self.address} {state} queued={len(self._out)}>"

    @property
    def is_open(self) -> bool:
        return self._transport is not None and self.on_closed is not None

    @property
    def certificate(self) -> bytes:
        """The hash of the certificate that the replica has shown; empty without TLS."""
        return b"" if self._transport is None else channel_binding(self._transport)

    def send(self, frame: bytes, *, cork: bool = False) -> None:
        """Send one frame; dropped once closed.

        Args:
            others_follow: wait until the next iteration of the loop, so that they all leave in one write.
        """
        if not self._out:
            if not cork:
                if self._transport is not None and self.on_closed is not None:
                    self._transport.write(frame)  # may call pause_writing
                return
            self._loop.call_soon(self._flush)
        self._out.append(frame)
        self._out_bytes += len(frame)
        if self._out_bytes > WRITE_BUFFER_BYTES_MAX:
            self.writable = False  # until the flush has shown whether the transport takes it

    def close(self) -> None:
        """Close at once; frames that were not written yet are lost."""
        if self._transport is not None:
            self._transport.abort()
        self._finish()

    def finish(self) -> None:
        """Close once all frames are written."""
        self._flush()
        if self._transport is not None:
            self._transport.close()
        self._finish()

    def connection_made(self, transport: Any) -> None:
        if self.on_closed is None:  # closed while the connect was under way
            transport.abort()
            return
        self._transport = transport
        transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES_MAX)
        self.writable = True
        socket = transport.get_extra_info("socket")
        if socket is not None:  # a simulated network has none
            forking.watch(self, socket.fileno())

    def connection_lost(self, exc: Exception | None) -> None:
        forking.unwatch(self)  # not earlier: until now the socket is open
        self._finish()

    def pause_writing(self) -> None:
        self._is_paused = True
        self.writable = False

    def resume_writing(self) -> None:
        self._is_paused = False
        self._update_writable()

    def _update_writable(self) -> None:
        """Have more sent if both buffers, the transport's and this one, have room again."""
        if self.writable or self._is_paused or self._out_bytes > WRITE_BUFFER_BYTES_MAX or not self.is_open:
            return
        self.writable = True
        if self.on_writable is not None:
            self.on_writable()

    def data_received(self, data: bytes) -> None:
        self.has_received = True
        try:
            for message in self._decoder.feed(data):
                if self.on_closed is None:
                    return
                self.on_message(message)
        except FrameError as error:
            self.problem = str(error)
            # Something else listens at a wrong address. The caller says so, once and not with each attempt.
            level = logging.WARNING if self.is_replica else logging.DEBUG
            logger.log(level, "replica_malformed address=%s error=%s", self.address, error)
            self.close()

    def _flush(self) -> None:
        out, self._out, self._out_bytes = b"".join(self._out), [], 0
        if out and self.is_open:
            self._transport.write(out)  # may call pause_writing
            self._update_writable()

    def _finish(self) -> None:
        self.writable = False
        on_closed, self.on_closed = self.on_closed, None
        if on_closed is not None:
            on_closed()
