"""The client's send queue, with backpressure: sends requests no faster than the replica reads them.

Responses are handled in `dispatcher.py`.

Invariants:
  1. New calls are sent in the order in which they were made, and after any retries.
  2. At most `IN_FLIGHT_MAX` calls are in flight, not counting registered waits and internal calls. At most
     `UNSENT_MAX` calls are queued; only releases may exceed that limit.
  3. A call gets its sequence number when it is first sent.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Final

from raftcoord.client.net.connection import ClientLink
from raftcoord.client.session.call import Call
from raftcoord.client.session.read_cache import ReadCache
from raftcoord.client.session.state import ClientSession
from raftcoord.protocol.errors import BadRequest, Code, Overloaded, RaftcoordError, ValueTooLarge
from raftcoord.protocol.fenced import Fenced
from raftcoord.protocol.frames import encode_frame
from raftcoord.runtime import Runtime

IN_FLIGHT_MAX: Final = 1024  # excluding registered waits; further calls are queued
UNSENT_MAX: Final = 100_000  # queued calls; further calls raise Overloaded
BUSY_BACKOFF_INITIAL_S: Final = 0.01  # doubles with each rejection of the same call
BUSY_BACKOFF_MAX_S: Final = 0.5

_TOO_LARGE: Final = int(Code.TOO_LARGE)


class SendQueue:
    """The outgoing requests of one client.

    Args:
        connect: called when there is a call to send but no connection.
        on_failure: called with a call that can never be sent, and the error.

    Attributes:
        session: the current session, in which calls are sent.
        connection: the connection to the leader, or None while disconnected.
        unsent: the calls that were never sent, in order.
        retries: the calls to resend, which go before `unsent`.
    """

    def __init__(
        self,
        session: ClientSession,
        runtime: Runtime,
        connect: Callable[[], None],
        on_failure: Callable[[Call, RaftcoordError], None],
    ) -> None:
        self.session = session
        self.connection: ClientLink | None = None
        self._read_cache = ReadCache()
        self._runtime = runtime
        self._connect = connect
        self._on_failure = on_failure
        self._loop = asyncio.get_running_loop()
        self.retries: deque[Call] = deque()
        # Not a plain dict, where finding the first key has to skip all deleted entries before it.
        self.unsent: OrderedDict[Call, None] = OrderedDict()
        self._retry_timers: dict[
            tuple[Call, object], asyncio.TimerHandle
        ] = {}  # by rejected call and connection

    def __repr__(self) -> str:
        return f"<SendQueue unsent={len(self.unsent)} {self.session!r} {self.connection!r}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether the queue is empty."""
        return not (self.unsent or self.retries)

    def report_writes_to(self, cache: ReadCache) -> None:
        """Keep the client's read cache consistent with the writes that this queue sends."""
        self._read_cache = cache
        cache.add_sender(self)

    def add(self, call: Call) -> None:
        """Send a new call, or queue it until the limits allow. Raises Overloaded if the queue is full."""
        connection = self.connection
        if (
            connection is not None
            and connection.writable
            and not (self.retries or self.unsent)
            and len(self.session.state.blocking) < IN_FLIGHT_MAX
        ):
            self._send(call, connection)
        # rejecting a release would leak a lock
        elif len(self.unsent) < UNSENT_MAX or call.operation.gives_back:
            self.unsent[call] = None
            self._connect()
        else:
            raise Overloaded(
                f"this client's send queue is full ({UNSENT_MAX} calls); make fewer concurrent calls"
            )

    def add_internal(self, call: Call) -> None:
        """Send an internal call regardless of the limits: now, or on the next connection."""
        self.session.state.assign(call)
        if self.connection is not None:
            self._send(call, self.connection)

    def _send(self, call: Call, connection: ClientLink) -> None:
        state = self.session.state
        acked = state.begin_send(call)
        if self._read_cache.slots:
            self._read_cache.on_send(call.operation)
        try:
            if call.guards is None:
                frame = encode_frame((call.sequence, acked, call.operation))
            else:
                frame = encode_frame((call.sequence, acked, Fenced(call.operation, call.guards)))
        except (TypeError, ValueError, OverflowError) as error:
            self._drop(call, BadRequest(f"cannot encode an argument: {error}"))
            return
        call.request_bytes = len(frame)
        if call.request_bytes <= connection.frame_bytes_max:
            # With other calls in flight, more are likely to follow in this loop iteration, so batch the
            # writes.
            connection.send(frame, cork=len(state.blocking) > 1)
        else:  # the replica would close the connection, on every retry too
            self._drop(
                call,
                ValueTooLarge(
                    f"request too large: {len(frame)} bytes (the replica's limit: "
                    f"{connection.frame_bytes_max})"
                ),
            )

    def _drop(self, call: Call, error: RaftcoordError) -> None:
        """Fail a call that can never be sent, and close its sequence number so that the floor can advance."""
        self.session.state.end(call, _TOO_LARGE, None)
        self._on_failure(call, error)

    def pump(self) -> None:
        """Send retries and queued calls, as far as the limits allow."""
        connection, state = self.connection, self.session.state
        while connection is not None and connection.writable:
            if self.retries:
                call = self.retries.popleft()
                if not call.needs_resend or not state.is_open(call):
                    continue  # it has completed or timed out meanwhile
            elif self.unsent and len(state.blocking) < IN_FLIGHT_MAX:
                call, _ = self.unsent.popitem(last=False)
            else:
                return
            self._send(call, connection)

    def attach(self, connection: ClientLink) -> None:
        """Switch to a new connection: resend the outstanding calls in order, then send the queued ones."""
        self.connection = connection
        connection.on_writable = self.pump
        self.retries = deque(self.session.state.calls_to_resend())
        self.pump()

    def retry_later(self, call: Call) -> None:
        """Resend a call that the replica rejected as busy, with exponential backoff and jitter.

        A call that was sent twice on this connection is rejected twice, but is retried only once.
        """
        if (call, self.connection) in self._retry_timers:
            return
        delay_s = min(BUSY_BACKOFF_MAX_S, BUSY_BACKOFF_INITIAL_S * 2 ** min(call.rejections, 10))
        call.rejections += 1
        delay_s *= 0.5 + self._runtime.rng.random()
        timer = self._loop.call_later(delay_s, self._retry, call, self.connection)
        self._retry_timers[call, self.connection] = timer

    def _retry(self, call: Call, connection: ClientLink | None) -> None:
        del self._retry_timers[call, connection]
        if connection is self.connection:  # otherwise `attach` has resent it, or will
            self.retries.append(call)
            self.pump()

    def stop(self) -> None:
        """Cancel all scheduled retries."""
        for timer in self._retry_timers.values():
            timer.cancel()
