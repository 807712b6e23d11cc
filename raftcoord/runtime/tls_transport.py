"""TLS over a plain connection, in place of what asyncio and uvloop have.

It does only what frames and HTTP need, so a connection costs less. No timer runs here: whoever makes a
connection bounds how long `shake_hands` takes.

Invariants:
  1. The protocol is told of a connection after its handshake, and then once of its end.
  2. What has arrived is decrypted and passed on at once, in one piece. `pause_reading` holds back what comes
     later, as without TLS.
  3. What is written is encrypted and leaves at once. It waits only in the buffer of the connection below, and
     the limits are those of that buffer.
  4. After `close` or `abort`, the protocol is told of the end of the connection, and of nothing else.
  5. A peer that sends much without any data is cut off. It may ask for new keys with 27 bytes each, and
     250 kB of these would keep the process busy for a quarter of a second.
  6. While another thread computes a step of the handshake, nothing is read, and nothing here touches TLS.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Callable
from typing import Any, Final, TypeAlias, cast

_RECORD_BYTES_MAX: Final = 16 * 1024  # as TLS defines it: so each reading takes a whole record
_RECORD_OVERHEAD_BYTES: Final = 22  # header, type and tag
_IDLE_BYTES_MAX: Final = 32 * 1024  # in all: more than a record that is not complete, and many new keys
_NULL_PROTOCOL: Final = asyncio.Protocol()  # in place of a protocol whose connection has ended

# Calls a step of a handshake on another thread. The step returns what has stopped it, if anything.
Offload: TypeAlias = Callable[[Callable[[], ssl.SSLError | None]], asyncio.Future[ssl.SSLError | None]]


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """The protocol of the plain connection below, and the transport of the protocol above.

    Args:
        host: the name of the other side, for the end that dials; None for the one that accepts.
        aside: where the handshake is computed; None for here.
    """

    __slots__ = (
        "_app_protocol",
        "_context",
        "_idle_bytes",
        "_incoming",
        "_is_closing",
        "_is_open",
        "_offload",
        "_opened",
        "_outgoing",
        "_raw_transport",
        "_read",
        "_step",
        "_tls",
        "_write",
    )

    def __init__(
        self,
        protocol: asyncio.BaseProtocol,
        context: ssl.SSLContext,
        host: str | None = None,
        *,
        offload: Offload | None = None,
    ) -> None:
        super().__init__()
        self._app_protocol = cast(asyncio.Protocol, protocol)
        self._raw_transport: Any = None
        self._context, self._offload = context, offload
        self._step: asyncio.Future[ssl.SSLError | None] | None = None  # that is computed aside
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(
            self._incoming, self._outgoing, server_side=host is None, server_hostname=host
        )
        self._read, self._write = self._tls.read, self._tls.write
        self._is_open = self._is_closing = False
        self._idle_bytes = 0  # arrived since the handshake, and have brought no data so far
        self._opened: asyncio.Future[OSError | None] = asyncio.get_running_loop().create_future()

    def __repr__(self) -> str:
        return f"<TlsTransport open={self._is_open} closing={self._is_closing} over {self._raw_transport!r}>"

    async def wait_for_handshake(self) -> None:
        """Return when the connection is open; close it if this is cancelled.

        Raises:
            OSError: the handshake failed.
        """
        try:
            error = await self._opened
        except BaseException:
            self.abort()
            raise
        if error is not None:
            raise error

    # What the connection below calls.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._raw_transport = transport
        if not self._tls.server_side:
            self._continue_handshake()

    def data_received(self, data: bytes) -> None:
        if not self._is_open and self._offload is not None:
            self._continue_handshake_offloaded(self._offload, data)
            return
        chunks: list[bytes] = []
        is_eof = has_failed = False
        try:
            for start in range(0, len(data), _IDLE_BYTES_MAX):
                is_eof = self._decrypt(data[start : start + _IDLE_BYTES_MAX], chunks)
                if is_eof or self._is_closing:
                    break
        except ssl.SSLError:
            has_failed = True
        self._flush()  # an alert that says what is wrong
        if chunks and not self._is_closing:
            self._app_protocol.data_received(chunks[0] if len(chunks) == 1 else b"".join(chunks))
        if is_eof:
            self.eof_received()
        elif has_failed:
            self.close()

    def _decrypt(self, data: bytes, chunks: list[bytes]) -> bool:
        """Add what these bytes complete; return whether the other side has said that this was all.

        Raises:
            SSLError: they are no TLS.
        """
        incoming = self._incoming
        incoming.write(data)
        idle_bytes = self._idle_bytes + len(data)
        if not self._is_open:
            self._continue_handshake()
            idle_bytes = incoming.pending
        try:
            while self._is_open and incoming.pending:  # to read in vain is slow
                chunk = self._read(_RECORD_BYTES_MAX)
                if not chunk:
                    return True
                idle_bytes -= len(chunk) + _RECORD_OVERHEAD_BYTES
                chunks.append(chunk)
        except ssl.SSLWantReadError:
            pass  # the rest of a record is on its way
        self._idle_bytes = idle_bytes
        if idle_bytes > _IDLE_BYTES_MAX:
            raise ssl.SSLError("too much without data")
        return False

    def _continue_handshake(self) -> None:
        """Go on with the handshake."""
        if not self._opened.done():  # else it failed, or nobody waits for it
            self._on_handshake_step(self._do_handshake_step())

    def _continue_handshake_offloaded(self, offload: Offload, data: bytes) -> None:
        if self._opened.done():
            return

        def on_step_done(step: asyncio.Future[ssl.SSLError | None]) -> None:
            self._step = None
            if step.cancelled() or self._is_closing or self._opened.done():
                self.abort()
                return
            self._raw_transport.resume_reading()  # before the protocol can pause it
            try:
                self._on_handshake_step(step.result())
                # What came behind the end of the handshake goes the usual way, with its bounds.
                if self._is_open and not self._is_closing and self._incoming.pending:
                    self.data_received(self._incoming.read())
            except Exception:
                self.abort()  # as the connection below does if `data_received` raises
                raise

        self._incoming.write(data)
        self._raw_transport.pause_reading()
        self._step = offload(self._do_handshake_step)
        self._step.add_done_callback(on_step_done)

    def _do_handshake_step(self) -> ssl.SSLError | None:
        """Make a step of the handshake; return None if it was the last one. Any thread may call this."""
        try:
            self._tls.do_handshake()
        except ssl.SSLError as error:
            return error.with_traceback(None)
        return None

    def _on_handshake_step(self, error: ssl.SSLError | None) -> None:
        if isinstance(error, ssl.SSLWantReadError):
            self._flush()
            return
        if error is not None:
            self._opened.set_result(error)
            self.close()  # with an alert that says why
            return
        self._flush()
        self._is_open = True
        self._opened.set_result(None)
        self._app_protocol.connection_made(self)

    def eof_received(self) -> None:
        """The other side sends no more, whether TLS has said so or not."""
        if self._is_open and not self._is_closing:
            self._app_protocol.eof_received()
        self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_closing = True
        if not self._opened.done():
            self._opened.set_result(
                ConnectionResetError("the connection was closed during the TLS handshake")
            )
        app_protocol, self._app_protocol = self._app_protocol, _NULL_PROTOCOL
        if self._is_open:
            app_protocol.connection_lost(exc)

    def pause_writing(self) -> None:
        self._app_protocol.pause_writing()

    def resume_writing(self) -> None:
        self._app_protocol.resume_writing()

    # What the protocol above calls.

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        if self._is_closing or not data:
            return
        try:
            written = self._write(data)
            while written < len(data):
                written += self._write(memoryview(data)[written:])
        except ssl.SSLError:  # a damaged record came right behind what is answered here
            self.abort()
            return
        self._raw_transport.write(self._outgoing.read())

    def close(self) -> None:
        """Write what was written, say that this was all, and close."""
        if self._step is not None:
            self.abort()
        if self._is_closing:
            return
        self._is_closing = True
        with contextlib.suppress(ssl.SSLError):  # it does not wait until the other side has said the same
            self._tls.unwrap()
        self._flush()
        self._raw_transport.close()

    def abort(self) -> None:
        self._is_closing = True
        if self._raw_transport is not None:
            self._raw_transport.abort()

    def is_closing(self) -> bool:
        return self._is_closing

    def can_write_eof(self) -> bool:
        return False

    def pause_reading(self) -> None:
        self._raw_transport.pause_reading()

    def resume_reading(self) -> None:
        self._raw_transport.resume_reading()

    def is_reading(self) -> bool:
        return bool(self._raw_transport.is_reading())

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._raw_transport.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        return int(self._raw_transport.get_write_buffer_size())

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._app_protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._app_protocol = cast(asyncio.Protocol, protocol)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        own = {"sslcontext": self._context, "ssl_object": self._tls}
        return own.get(name) or self._raw_transport.get_extra_info(name, default)

    def _flush(self) -> None:
        if self._outgoing.pending:
            self._raw_transport.write(self._outgoing.read())
