"""One client connection: decodes messages for the handler of its state, and joins answers into few writes.

`server/api/handshake.py`, `server/api/dispatch.py` and `server/api/control.py` know what messages mean. This file does not, and it knows no
other connection.

Invariants:
  1. After `close`, no message is handled and none is sent.
  2. Reading stops while the client has `in_flight_max` requests unanswered, or does not read as many answers.
  3. What the client does not read yet waits here, not in the transport. So the answer to a keep-alive waits
     for one message and `WRITE_BUFFER_HIGH_BYTES` at most, and a slow line costs no session.
  4. Input never raises out of this file: a violation is counted, logged, and closes this connection only.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from enum import Enum
from typing import Any, Final, TypeAlias, cast

import msgspec

from raftcoord.protocol.addresses import join_address
from raftcoord.protocol.authentication import ReplicaAuthExchange
from raftcoord.protocol.errors import STANDBY_CODES, Code
from raftcoord.protocol.frames import (
    FRAME_BYTES_MAX,
    HEADER_BYTES,
    MAGIC,
    PROTOCOL_VERSION,
    FrameDecoder,
    FrameError,
)
from raftcoord.protocol.tokens import ANONYMOUS
from raftcoord.runtime import Clock
from raftcoord.runtime.tls import channel_binding
from raftcoord.server.config.settings import Limits
from raftcoord.server.metrics import Metrics

HELLO_BYTES_MAX: Final = 16 * 1024
HELLO_TIMEOUT_S: Final = 5.0
ATTACH_TIMEOUT_S: Final = 30.0
IDLE_MARGIN_S: Final = 1.0
OBSERVER_IDLE_TIMEOUT_S: Final = 300.0
CLOSE_GRACE_S: Final = 2.0
WRITE_BUFFER_HIGH_BYTES: Final = 256 * 1024  # over this, messages wait here
READ_ANSWERS_BYTES_MAX: Final = FRAME_BYTES_MAX  # over this, calls are answered BUSY
WRITE_BUFFER_BYTES_MAX: Final = 64 * 1024 * 1024  # over this, the client is cut off
READS_OF_TURN_BYTES_MAX: Final = 8 * 1024 * 1024  # over this, reads wait for the next turn
# Bound on what all clients have not read. A read gets at most a sixteenth of the room that is left, so that
# clients which read slowly cannot keep others from small answers.
UNREAD_BYTES_MAX: Final = 512 * 1024 * 1024
_FREE_SPACE_DIVISOR: Final = 16
# Bound on the incomplete frames of all connections; beyond it, those with the largest ones are cut off.
BUFFERED_BYTES_MAX: Final = 512 * 1024 * 1024
BUFFERED_BYTES_FREE: Final = 64 * 1024
TOO_MANY_REQUESTS: Final = "too many requests are unanswered; wait for answers"
TOO_MUCH_WORK: Final = "this replica has too much work; try again later"

_encode: Final = msgspec.msgpack.Encoder().encode
_SHOWABLE: Final = frozenset({type(None), bool, int, float, str, bytes})


class ConnectionState(Enum):
    """The state of a connection, which decides what it accepts."""

    HELLO = "hello"  # no message has arrived yet
    ATTACHING = "attaching"  # the answer to its hello is being decided
    STANDBY = "standby"  # its client will say hello again once this replica leads
    SESSION = "session"
    OBSERVER = "observer"
    CLOSED = "closed"


class ProtocolViolation(Exception):
    """The client broke the protocol in a way that ends its connection. `reason` is a metric label."""

    def __init__(self, reason: str, text: str) -> None:
        super().__init__(text)
        self.reason = reason


Handler: TypeAlias = Callable[["Connection", Any], None]


class ConnectionContext(msgspec.Struct, kw_only=True):
    """Shared by all client connections of a replica: settings, counters and callbacks.

    `rejected` is called with a reason and a text when a client has broken the protocol, and `crowded` when
    incomplete frames take more than `BUFFERED_BYTES_MAX`. `wake` asks for a turn, in which the connections in
    `unwritten` are flushed. `standing_by` has what handles the next hello of those that stand by.
    `buffered_bytes` is the size of incomplete frames, `turn_bytes` that of the answers to reads in this turn,
    and `unread_bytes` that of older answers which clients have not read.
    """

    clock: Clock
    limits: Limits
    metrics: Metrics
    on_opened: Callable[[Connection], None]
    on_closed: Callable[[Connection], None]
    on_rejected: Callable[[Connection, str, str], None]
    on_buffers_full: Callable[[], None]
    wake: Callable[[], None]
    unflushed: list[Connection] = []
    standby_handlers: dict[Connection, Handler] = {}
    buffered_bytes: int = 0
    turn_bytes: int = 0
    unread_bytes: int = 0


def short_repr(value: Any) -> str:
    """Return a part of a message as a short text, for answers and logs."""
    # Containers are not shown: repr fails on values that are nested too deep.
    return f"{value!r:.40}" if type(value) in _SHOWABLE else type(value).__name__


class Connection(asyncio.Protocol):
    """The server's end of one client connection.

    Attributes:
        session: the identifier of its session; 0 if it has none.
        heard_at: when bytes last arrived, by the replica's clock. That renews the session
            (`server/leader/session_expiry.py`).
        bearer: the name of the token that the client has proved; `ANONYMOUS` if none.
        buffered_bytes: of a frame that is not complete.
        who: what the audit log calls the client; empty before its hello.
        proving: the proof that the replica has asked for.
        greeted: once it is made; done when its hello was answered, or it was closed (`runtime/listener.py`).
    """

    __slots__ = (
        "_decoder",
        "_needs_flush",
        "_out",
        "_out_bytes",
        "_reading_paused",
        "_shared",
        "_transport",
        "_unread_bytes",
        "_write_paused",
        "announced_replicas",
        "announced_version",
        "auth_exchange",
        "buffered_bytes",
        "client_label",
        "closed",
        "connected_at",
        "greeted",
        "handler",
        "in_flight",
        "is_over_limit",
        "last_received_at",
        "offsets",
        "peer",
        "principal",
        "session",
        "state",
        "ttl_ms",
    )

    def __init__(self, shared: ConnectionContext, handler: Handler) -> None:
        self._shared = shared
        self._decoder = FrameDecoder(HELLO_BYTES_MAX)
        self.buffered_bytes = 0
        self._out: list[bytes] = []  # whole messages that the transport has not got yet
        self._out_bytes = 0
        self._needs_flush = False  # it is in `ConnectionContext.unwritten`
        self._transport: asyncio.Transport | None = None
        self._reading_paused = False
        self._write_paused = False
        self._unread_bytes = 0
        self.state = ConnectionState.HELLO
        self.closed = False  # the same as state CLOSED, for the hot path
        self.handler = handler
        self.session = 0
        self.ttl_ms = 0
        self.announced_replicas: tuple[str, ...] = ()  # the addresses that the client knows from here
        self.announced_version = 0  # that of the cluster, as the client knows it
        self.is_over_limit = False  # over the connection limit: its hello will be refused
        self.peer = "?"
        self.principal = ANONYMOUS
        self.client_label = ""
        self.offsets: dict[bytes, int] = {}  # of topics: the next message that the client needs
        self.auth_exchange: ReplicaAuthExchange | None = None
        self.greeted: asyncio.Future[None] | None = None
        self.connected_at = self.last_received_at = shared.clock.now()
        self.in_flight: set[int] = set()  # sequences without any answer; bounded by in_flight_max

    def __repr__(self) -> str:
        return (
            f"<Connection peer={self.peer} state={self.state.value} session={self.session} "
            f"unanswered={len(self.in_flight)} out_bytes={self._out_bytes}>"
        )

    # --- what asyncio calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=WRITE_BUFFER_HIGH_BYTES)
        self.greeted = asyncio.get_running_loop().create_future()
        address = transport.get_extra_info("peername")
        if isinstance(address, tuple) and len(address) >= 2:
            self.peer = join_address(*address[:2])
        self._shared.on_opened(self)

    def data_received(self, data: bytes) -> None:
        was_closed = self.closed
        if was_closed:
            return
        shared = self._shared
        shared.metrics.bytes_received += len(data)
        self.last_received_at = shared.clock.now()
        try:
            messages = self._decoder.feed(data)
            for message in messages:
                if self.closed:  # the previous message closed it
                    return
                self.handler(self, message)
        except FrameError as error:
            self.reject("frame", str(error))
        except ProtocolViolation as error:
            self.reject(error.reason, str(error))
        else:
            if self._decoder.buffered_bytes != self.buffered_bytes and not self.closed:
                self._account_buffer()

    def connection_lost(self, exc: Exception | None) -> None:
        self._mark_closed()
        self._transport = None
        self._account_unread()
        self._shared.on_closed(self)

    def pause_writing(self) -> None:
        self._write_paused = True

    def resume_writing(self) -> None:
        self._write_paused = False
        self.flush()
        self._account_unread()

    # --- what the handlers call

    @property
    def host(self) -> str:
        """Where the client is, without its port."""
        return self.peer.rpartition(":")[0]

    @property
    def certificate(self) -> bytes:
        """The hash of the certificate that was shown here; empty if the client does not speak TLS."""
        return b"" if self._transport is None else channel_binding(self._transport)

    def peer_uid(self, owner_of: Callable[[Any, Any], int | None]) -> int | None:
        """Return the user of this machine who has opened the connection, as `owner_of` knows it."""
        transport = self._transport
        if transport is None:
            return None
        return owner_of(transport.get_extra_info("peername"), transport.get_extra_info("sockname"))

    def set_state(self, state: ConnectionState, handler: Handler, decode: Callable[[bytes], Any]) -> None:
        """Enter another state; a connection that was accepted may send frames of full size."""
        self._finish_handshake()
        self._shared.standby_handlers.pop(self, None)
        self._decoder.decode = decode
        self.state = state
        self.handler = handler
        self._decoder.frame_bytes_max = self._shared.limits.frame_bytes_max

    def enter_standby(self, handler: Handler) -> None:
        """Keep a client that has proved its token for the time when this replica leads.

        After a failover, all clients come at once. Then nobody has the time for as many handshakes.
        """
        self._finish_handshake()
        self._shared.standby_handlers[self] = handler
        self.state, self.handler = ConnectionState.STANDBY, handler

    def allow_standby(self, handler: Handler) -> None:
        """If the present hello is refused for now, its client stands by."""
        self._shared.standby_handlers[self] = handler

    @property
    def standby_handler(self) -> Handler | None:
        """What handles the next hello, if the client stands by after the present one."""
        return self._shared.standby_handlers.get(self)

    def admit_request(self, sequence: int) -> bool:
        """Count a request as in flight; return False if there are too many."""
        in_flight, in_flight_max = self.in_flight, self._shared.limits.in_flight_max
        if len(in_flight) >= in_flight_max:
            return False
        in_flight.add(sequence)
        if len(in_flight) >= in_flight_max:
            self._apply_backpressure()
        return True

    def send(self, message: Any) -> None:
        """Send one message at the end of the turn, together with all others."""
        if self.closed:
            return
        payload = _encode(message)
        length = len(payload)
        if length + self._out_bytes > READ_ANSWERS_BYTES_MAX:
            payload = self._limit_response(payload, message[0])
            length = len(payload)
        if not self._needs_flush:
            self._needs_flush = True
            unflushed = self._shared.unflushed
            if not unflushed:  # else that turn is to come
                self._shared.wake()
            unflushed.append(self)
        self._out.append(length.to_bytes(HEADER_BYTES, "big") + payload)
        self._out_bytes += HEADER_BYTES + length

    def _limit_response(self, payload: bytes, sequence: int) -> bytes:
        """Return what to send instead of an answer that is too large, or that follows too many others."""
        if len(payload) > FRAME_BYTES_MAX:
            text = f"the answer has {len(payload)} bytes, too many for a frame"
            return _encode((sequence, int(Code.TOO_LARGE), text))
        if self._out_bytes > READ_ANSWERS_BYTES_MAX and sequence > 0:
            # Many answers may come from the log at once. It keeps them, and the client will repeat the calls.
            busy = _encode((sequence, int(Code.BUSY), None))
            return min(payload, busy, key=len)  # so WAITING, which must not get lost, stays
        return payload

    def send_at_once(self, message: Any) -> None:
        """Send one short message now: before a hello is answered, no other answers could share a turn."""
        if not self.closed:
            payload = _encode(message)
            self._out.append(len(payload).to_bytes(HEADER_BYTES, "big") + payload)
            self._out_bytes += HEADER_BYTES + len(payload)
            self.flush()

    def respond(self, sequence: int, code: int, payload: Any) -> None:
        """Answer a request. After WAITING, `send` sends the final answer."""
        self.in_flight.discard(sequence)
        if self._reading_paused:
            self._apply_backpressure()
        self.send((sequence, code, payload))

    def respond_first(self, sequence: int, code: int, payload: Any) -> None:
        """Answer a keep-alive before all that waits: the client must learn in time that it has a session."""
        self.respond(sequence, code, payload)
        if len(self._out) > 1:
            self._out.insert(0, self._out.pop())

    def respond_to_read(self, sequence: int, code: int, payload: Any) -> None:
        """Answer a request that has changed nothing; with BUSY if clients have too much to read already."""
        shared = self._shared
        free_bytes = UNREAD_BYTES_MAX - shared.unread_bytes - shared.turn_bytes
        if free_bytes < _FREE_SPACE_DIVISOR * FRAME_BYTES_MAX and free_bytes < _FREE_SPACE_DIVISOR * len(
            _encode(payload)
        ):
            code, payload = int(Code.BUSY), "too many answers wait for clients to read them"
        written_bytes = self._out_bytes
        self.respond(sequence, code, payload)
        shared.turn_bytes += self._out_bytes - written_bytes

    def park_request(self, sequence: int) -> None:
        """Do not count a request as in flight any more, because it may wait for a long time."""
        self.in_flight.discard(sequence)
        if self._reading_paused:
            self._apply_backpressure()

    def end_session(self, *, expired: bool) -> None:
        """The session has ended, and with it all open requests: close.

        Args:
            expired: the client has not asked for it, and must be told.
        """
        if expired or self.in_flight:
            self.send((0, int(Code.SESSION_LOST), "the session has expired"))
        self.close()

    def flush(self) -> None:
        """Write what was sent, in one write. If the client does not keep up, the rest waits."""
        self._needs_flush = False
        out, transport = self._out, self._transport
        while out and not self._write_paused and transport is not None:
            if len(out) == 1:
                data = out.pop()
            elif self._out_bytes <= WRITE_BUFFER_HIGH_BYTES:
                data = b"".join(out)
                out.clear()
            else:
                data = self._next_chunk()
            self._out_bytes -= len(data)
            self._shared.metrics.bytes_sent += len(data)
            transport.write(data)  # may call pause_writing
        if self._write_paused:
            self._account_unread()

    def _next_chunk(self) -> bytes:
        """Take as many messages as the transport should get at once."""
        out, count, size_bytes = self._out, 0, 0
        while count < len(out) and size_bytes < WRITE_BUFFER_HIGH_BYTES:
            size_bytes += len(out[count])
            count += 1
        data = out[0] if count == 1 else b"".join(out[:count])
        del out[:count]
        return data

    def reject(self, reason: str, text: str) -> None:
        """Close at once because the client has broken the protocol; count and log that."""
        if self.closed:
            return
        self.closed = True  # `flush` may come here again
        self._shared.on_rejected(self, reason, text)
        self.flush()
        self._mark_closed()
        if self._transport is not None:
            self._transport.abort()

    def close(self) -> None:
        """Write all answers and close; cut off a client that does not read them within a grace time."""
        if self.closed:
            return
        self.flush()
        transport, rest = self._transport, b"".join(self._out)
        self._mark_closed()
        if transport is not None:
            if rest:
                transport.write(rest)
            transport.close()
            if transport.get_write_buffer_size() > 0:
                asyncio.get_running_loop().call_later(CLOSE_GRACE_S, transport.abort)

    # --- bounds

    @property
    def is_backlogged(self) -> bool:
        """Whether so many requests are unanswered that no more are read."""
        return len(self.in_flight) >= self._shared.limits.in_flight_max

    def renew_if_backlogged(self) -> bool:
        """Return whether this replica does not read from the client, which then has its time anew."""
        if self.is_backlogged:
            self.last_received_at = self._shared.clock.now()
        return self.is_backlogged

    @property
    def is_congested(self) -> bool:
        """Whether the client has so many unread answers that further reads must be refused."""
        return self._out_bytes > READ_ANSWERS_BYTES_MAX

    @property
    def is_turn_full(self) -> bool:
        """Whether the answers to reads in this turn are so large that further reads must wait."""
        return self._shared.turn_bytes > READS_OF_TURN_BYTES_MAX

    def idle_deadline(self) -> float | None:
        """Return when to close this connection if no more bytes arrive; None if it is closed."""
        match self.state:
            case ConnectionState.HELLO:
                return self.connected_at + HELLO_TIMEOUT_S
            case ConnectionState.ATTACHING:
                return self.last_received_at + ATTACH_TIMEOUT_S
            case ConnectionState.OBSERVER | ConnectionState.STANDBY:
                return self.last_received_at + OBSERVER_IDLE_TIMEOUT_S
            case ConnectionState.SESSION:
                return self.last_received_at + self.ttl_ms / 1000 + IDLE_MARGIN_S
        return None

    def _finish_handshake(self) -> None:
        if self.greeted is not None and not self.greeted.done():
            self.greeted.set_result(None)

    def _mark_closed(self) -> None:
        self._finish_handshake()
        self.state = ConnectionState.CLOSED
        self.closed = True
        self._shared.standby_handlers.pop(self, None)
        self._out.clear()
        self._out_bytes = 0
        self._shared.buffered_bytes -= self.buffered_bytes
        self.buffered_bytes = 0
        self.in_flight.clear()

    def _account_unread(self) -> None:
        """Count what the client has not read, and react if that is too much."""
        transport, unread_bytes = self._transport, 0
        if self._write_paused and transport is not None:
            unread_bytes = self._out_bytes + transport.get_write_buffer_size()
        self._shared.unread_bytes += unread_bytes - self._unread_bytes
        self._unread_bytes = unread_bytes
        if unread_bytes > WRITE_BUFFER_BYTES_MAX:
            self.reject("slow_reader", f"over {WRITE_BUFFER_BYTES_MAX} bytes of answers were not read")
        self._apply_backpressure()

    def _apply_backpressure(self) -> None:
        transport = self._transport
        if transport is None or self.closed:
            return
        in_flight_max = self._shared.limits.in_flight_max
        # Resuming at half the bound avoids a pause and a resume for every single request.
        bound = in_flight_max // 2 if self._reading_paused else in_flight_max - 1
        unread = len(self._out) if self._write_paused else 0
        pause = unread > in_flight_max or len(self.in_flight) > bound
        if pause == self._reading_paused:
            return
        self._reading_paused = pause
        if pause:
            transport.pause_reading()
        else:
            transport.resume_reading()
            self.last_received_at = self._shared.clock.now()  # until now this replica did not read

    def _account_buffer(self) -> None:
        buffered = self._decoder.buffered_bytes
        shared = self._shared
        shared.buffered_bytes += buffered - self.buffered_bytes
        self.buffered_bytes = buffered
        if shared.buffered_bytes > BUFFERED_BYTES_MAX and buffered > BUFFERED_BYTES_FREE:
            shared.on_buffers_full()


def refuse(connection: Connection, code: Code, payload: Any) -> None:
    """Answer a hello with a refusal, and close unless the client stands by."""
    connection.send((MAGIC, PROTOCOL_VERSION, int(code), payload))
    if code in STANDBY_CODES and (handler := connection.standby_handler) is not None:
        connection.enter_standby(handler)
    else:
        connection.close()
