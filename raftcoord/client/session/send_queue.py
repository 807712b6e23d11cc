"""Sends the calls of a client, no faster than the replica reads them.

This module does not know what answers mean; see `dispatcher.py`.

Invariants:
  1. New calls leave in the order in which they were made, and after those that are repeated.
  2. At most `IN_FLIGHT_MAX` calls are unanswered, registered waits and the client's own aside. At most
     `UNSENT_MAX` wait to be sent; only what gives something back may exceed that.
  3. A call gets its sequence when it is sent for the first time.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Final

from raftcoord.client.net.connection import ClientLink
from raftcoord.client.session.call import SENT, Call
from raftcoord.client.session.state import ClientSession
from raftcoord.protocol.errors import BadRequest, Code, Overloaded, RaftcoordError, ValueTooLarge
from raftcoord.protocol.frames import encode_frame
from raftcoord.runtime import Runtime

IN_FLIGHT_MAX: Final = 1024  # unanswered calls, registered waits aside; further calls wait to be sent
UNSENT_MAX: Final = 100_000  # calls that wait to be sent; further calls raise Overloaded
BUSY_BACKOFF_INITIAL_S: Final = 0.01  # doubled with each further refusal of the same call
BUSY_BACKOFF_MAX_S: Final = 0.5

_TOO_LARGE: Final = int(Code.TOO_LARGE)


class SendQueue:
    """What one client has to send.

    Args:
        connect: called if there is a call and no connection.
        failed: told of a call that cannot be sent, and why.

    Attributes:
        session: the present one, in which calls are sent.
        connection: None while there is none.
        unsent: the calls that were never sent, in order.
        repeats: those to be sent again, before new ones.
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
        self._runtime, self._connect, self._on_failure = runtime, connect, on_failure
        self._loop = asyncio.get_running_loop()
        self.retries: deque[Call] = deque()
        # An OrderedDict: finding the first key of a dict passes over all keys that were deleted before it.
        self.unsent: OrderedDict[Call, None] = OrderedDict()
        self._retry_timers: dict[
            tuple[Call, object], asyncio.TimerHandle
        ] = {}  # of refused calls, by connection

    def __repr__(self) -> str:
        return f"<SendQueue unsent={len(self.unsent)} {self.session!r} {self.connection!r}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether nothing waits to be sent."""
        return not (self.unsent or self.retries)

    def add(self, call: Call) -> None:
        """Send a new call, now or as soon as the bounds allow. Raises Overloaded."""
        connection = self.connection
        if (
            connection is not None
            and connection.writable
            and not (self.retries or self.unsent)
            and len(self.session.state.blocking) < IN_FLIGHT_MAX
        ):
            self._send(call, connection)
        elif len(self.unsent) < UNSENT_MAX or call.operation.gives_back:  # else a lock would stay held
            self.unsent[call] = None
            self._connect()
        else:
            raise Overloaded(
                f"{UNSENT_MAX} calls of this client are waiting to be sent; make fewer at a time"
            )

    def add_internal(self, call: Call) -> None:
        """Send a call of the client itself at once, or on the next connection."""
        self.session.state.assign(call)
        if self.connection is not None:
            self._send(call, self.connection)

    def _send(self, call: Call, connection: ClientLink) -> None:
        state = self.session.state
        acked = state.begin_send(call)
        try:
            frame = encode_frame((call.sequence, acked, call.operation))
        except (TypeError, ValueError, OverflowError) as error:
            self._drop(call, BadRequest(f"an argument cannot be sent: {error}"))
            return
        if len(frame) <= connection.frame_bytes_max:
            # While others wait for answers, more calls are likely to come in this iteration of the loop.
            connection.send(frame, cork=len(state.blocking) > 1)
        else:  # the replica would close the connection, also after each repetition
            self._drop(call, ValueTooLarge(f"a request of {len(frame)} bytes is over the replicas' limit"))

    def _drop(self, call: Call, error: RaftcoordError) -> None:
        """End a call that can never be sent: its sequence must not stay open."""
        self.session.state.end(call, _TOO_LARGE, None)
        self._on_failure(call, error)

    def pump(self) -> None:
        """Send what waits, as far as the bounds allow."""
        connection, state = self.connection, self.session.state
        while connection is not None and connection.writable:
            if self.retries:
                call = self.retries.popleft()
                if call.state is not SENT or not state.is_open(call):
                    continue  # it was answered or has timed out meanwhile
            elif self.unsent and len(state.blocking) < IN_FLIGHT_MAX:
                call, _ = self.unsent.popitem(last=False)
            else:
                return
            self._send(call, connection)

    def attach(self, connection: ClientLink) -> None:
        """Continue on a new connection: repeat unanswered calls in order, then send waiting ones."""
        self.connection = connection
        connection.on_writable = self.pump
        self.retries = deque(self.session.state.calls_to_resend())
        self.pump()

    def retry_later(self, call: Call) -> None:
        """The replica was too busy for a call: send it again after a pause, which grows each time.

        If the call was sent twice on this connection, both are refused, and one repetition is enough.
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
        if connection is self.connection:  # else it is repeated already, or will be on the next connection
            self.retries.append(call)
            self.pump()

    def stop(self) -> None:
        """Repeat nothing any more."""
        for timer in self._retry_timers.values():
            timer.cancel()
