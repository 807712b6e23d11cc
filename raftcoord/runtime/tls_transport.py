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
_NOBODY: Final = asyncio.Protocol()  # in place of a protocol whose connection has ended

# Calls a step of a handshake on another thread. The step returns what has stopped it, if anything.
Aside: TypeAlias = Callable[[Callable[[], ssl.SSLError | None]], asyncio.Future[ssl.SSLError | None]]


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """The protocol of the plain connection below, and the transport of the protocol above.

    Args:
        host: the name of the other side, for the end that dials; None for the one that accepts.
        aside: where the handshake is computed; None for here.
    """

    __slots__ = (
        "_above",
        "_aside",
        "_below",
        "_context",
        "_idle_bytes",
        "_incoming",
        "_is_closing",
        "_is_open",
        "_opened",
        "_outgoing",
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
        aside: Aside | None = None,
    ) -> None:
        super().__init__()
        self._above = cast(asyncio.Protocol, protocol)
        self._below: Any = None
        self._context, self._aside = context, aside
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
        return f"<TlsTransport open={self._is_open} closing={self._is_closing} over {self._below!r}>"

    async def shake_hands(self) -> None:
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
        self._below = transport
        if not self._tls.server_side:
            self._go_on()

    def data_received(self, data: bytes) -> None:
        if not self._is_open and self._aside is not None:
            self._go_on_aside(self._aside, data)
            return
        pieces: list[bytes] = []
        is_ended = is_wrong = False
        try:
            for start in range(0, len(data), _IDLE_BYTES_MAX):
                is_ended = self._decrypt(data[start : start + _IDLE_BYTES_MAX], pieces)
                if is_ended or self._is_closing:
                    break
        except ssl.SSLError:
            is_wrong = True
        self._flush()  # an alert that says what is wrong
        if pieces and not self._is_closing:
            self._above.data_received(pieces[0] if len(pieces) == 1 else b"".join(pieces))
        if is_ended:
            self.eof_received()
        elif is_wrong:
            self.close()

    def _decrypt(self, data: bytes, pieces: list[bytes]) -> bool:
        """Add what these bytes complete; return whether the other side has said that this was all.

        Raises:
            SSLError: they are no TLS.
        """
        incoming = self._incoming
        incoming.write(data)
        idle_bytes = self._idle_bytes + len(data)
        if not self._is_open:
            self._go_on()
            idle_bytes = incoming.pending
        try:
            while self._is_open and incoming.pending:  # to read in vain is slow
                piece = self._read(_RECORD_BYTES_MAX)
                if not piece:
                    return True
                idle_bytes -= len(piece) + _RECORD_OVERHEAD_BYTES
                pieces.append(piece)
        except ssl.SSLWantReadError:
            pass  # the rest of a record is on its way
        self._idle_bytes = idle_bytes
        if idle_bytes > _IDLE_BYTES_MAX:
            raise ssl.SSLError("too much without data")
        return False

    def _go_on(self) -> None:
        """Go on with the handshake."""
        if not self._opened.done():  # else it failed, or nobody waits for it
            self._went_on(self._compute())

    def _go_on_aside(self, aside: Aside, data: bytes) -> None:
        if self._opened.done():
            return

        def computed(step: asyncio.Future[ssl.SSLError | None]) -> None:
            self._step = None
            if step.cancelled() or self._is_closing or self._opened.done():
                self.abort()
                return
            self._below.resume_reading()  # before the protocol can pause it
            try:
                self._went_on(step.result())
                # What came behind the end of the handshake goes the usual way, with its bounds.
                if self._is_open and not self._is_closing and self._incoming.pending:
                    self.data_received(self._incoming.read())
            except Exception:
                self.abort()  # as the connection below does if `data_received` raises
                raise

        self._incoming.write(data)
        self._below.pause_reading()
        self._step = aside(self._compute)
        self._step.add_done_callback(computed)

    def _compute(self) -> ssl.SSLError | None:
        """Make a step of the handshake; return None if it was the last one. Any thread may call this."""
        try:
            self._tls.do_handshake()
        except ssl.SSLError as error:
            return error.with_traceback(None)
        return None

    def _went_on(self, error: ssl.SSLError | None) -> None:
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
        self._above.connection_made(self)

    def eof_received(self) -> None:
        """The other side sends no more, whether TLS has said so or not."""
        if self._is_open and not self._is_closing:
            self._above.eof_received()
        self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_closing = True
        if not self._opened.done():
            self._opened.set_result(
                ConnectionResetError("the connection was closed during the TLS handshake")
            )
        above, self._above = self._above, _NOBODY
        if self._is_open:
            above.connection_lost(exc)

    def pause_writing(self) -> None:
        self._above.pause_writing()

    def resume_writing(self) -> None:
        self._above.resume_writing()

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
        self._below.write(self._outgoing.read())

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
        self._below.close()

    def abort(self) -> None:
        self._is_closing = True
        if self._below is not None:
            self._below.abort()

    def is_closing(self) -> bool:
        return self._is_closing

    def can_write_eof(self) -> bool:
        return False

    def pause_reading(self) -> None:
        self._below.pause_reading()

    def resume_reading(self) -> None:
        self._below.resume_reading()

    def is_reading(self) -> bool:
        return bool(self._below.is_reading())

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._below.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        return int(self._below.get_write_buffer_size())

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._above

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._above = cast(asyncio.Protocol, protocol)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        own = {"sslcontext": self._context, "ssl_object": self._tls}
        return own.get(name) or self._below.get_extra_info(name, default)

    def _flush(self) -> None:
        if self._outgoing.pending:
            self._below.write(self._outgoing.read())
