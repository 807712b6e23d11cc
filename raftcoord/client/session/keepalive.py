"""Session keepalives and failure detection on the attached connection.

Invariants:
  1. Only an acknowledged keepalive renews the session, counting from when the keepalive was sent.
  2. If a response is outstanding and the replica sends nothing for `silence_timeout_s`, the client
     disconnects, early enough to find another replica before the session expires. (A paused process keeps its
     connections open.)
  3. On a slow link, the timeout is twice the duration of the handshake. So the client makes progress even if
     responses take more than a third of the TTL.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raftcoord.client.net.connection import ClientLink
from raftcoord.client.session.state import ClientSession
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import encode_frame
from raftcoord.runtime import Clock

SILENCE_TIMEOUT_MIN_S: Final = 1.0
KEEP_ALIVES_PER_TTL: Final = 3
BUSY_PAUSE_S: Final = 0.05
_TICKS_PER_TIMEOUT: Final = 4
_KEEP_ALIVES_OPEN_MAX: Final = 16


def silence_timeout_s(ttl_s: float) -> float:
    """Return how long a replica may stay silent while a response is outstanding, for a given session TTL."""
    return min(max(SILENCE_TIMEOUT_MIN_S, ttl_s / 4), ttl_s / KEEP_ALIVES_PER_TTL)


class Heartbeat:
    """Sends keepalives and watches for an unresponsive replica, from its creation until `stop`.

    Args:
        on_silent: called with a reason when the client must disconnect from the replica.
    """

    def __init__(
        self, connection: ClientLink, session: ClientSession, clock: Clock, on_silent: Callable[[str], None]
    ) -> None:
        self._connection = connection
        self._session = session
        self._clock = clock
        self._on_silent = on_silent
        self._loop = asyncio.get_running_loop()
        # The hello renewed the session as of its send time, which gives the duration of the handshake.
        hello_s = max(0.0, clock.now() - (session.expires_at - session.ttl_s))
        self._timeout_s = min(max(silence_timeout_s(session.ttl_s), 2 * hello_s), session.ttl_s)
        self._sent_at: dict[int, float] = {}  # by keepalive id
        self._last_id = 0
        self._quiet_ticks = 0
        first_s = max(0.0, self._keep_alive_every_s - hello_s)
        self._keep_alive_timer = self._loop.call_later(first_s, self._keep_alive)
        self._tick_timer = self._loop.call_later(self._tick_every_s, self._tick)

    def __repr__(self) -> str:
        return (
            f"<Heartbeat session={self._session.id} pending={len(self._sent_at)} quiet={self._quiet_ticks}>"
        )

    @property
    def _keep_alive_every_s(self) -> float:
        return self._session.ttl_s / KEEP_ALIVES_PER_TTL

    @property
    def _tick_every_s(self) -> float:
        return self._timeout_s / _TICKS_PER_TIMEOUT

    def stop(self) -> None:
        self._keep_alive_timer.cancel()
        self._tick_timer.cancel()

    def on_response(self, request_id: int, code: int) -> None:
        """Handle the response to a keepalive. Ignore an unexpected response."""
        sent_at = self._sent_at.pop(request_id, None)
        if sent_at is None:
            return
        if code == Code.OK:
            self._session.renew(sent_at, self._clock.now())
        elif code == Code.BUSY:  # retry soon, or a client's own load could expire its session
            self._keep_alive_timer.cancel()
            self._keep_alive_timer = self._loop.call_later(BUSY_PAUSE_S, self._keep_alive)

    def _keep_alive(self) -> None:
        self._keep_alive_timer = self._loop.call_later(self._keep_alive_every_s, self._keep_alive)
        if len(self._sent_at) >= _KEEP_ALIVES_OPEN_MAX:  # the replica responds, but not to keepalives
            self._sent_at.pop(next(iter(self._sent_at)))
        self._last_id -= 1
        self._sent_at[self._last_id] = self._clock.now()
        self._connection.send(encode_frame([self._last_id, "keep_alive"]))

    def _tick(self) -> None:
        # Count ticks rather than time. If this process was paused, the replica's responses are waiting in the
        # socket, and the replica was not silent.
        self._tick_timer = self._loop.call_later(self._tick_every_s, self._tick)
        if self._connection.has_received or not (self._sent_at or self._session.state.has_unanswered):
            self._quiet_ticks = 0
        else:
            self._quiet_ticks += 1
        self._connection.has_received = False
        if self._quiet_ticks >= _TICKS_PER_TIMEOUT:
            self._on_silent(
                f"no response for {self._timeout_s:.2f} s; on a slow network, increase session_ttl"
            )
