"""Renews the session of one attached connection, and notices when the replica falls silent.

Invariants:
  1. The session is renewed only by an answered keep-alive, as of the moment when that was sent.
  2. If a replica owes an answer and sends nothing at all for `silence_timeout_s`, the client leaves it. That is
     early enough to find another one before the session expires. (A paused process keeps its connections
     open.)
  3. On a slow line the limit is twice the time that the hello took. So the client makes progress also if
     answers take more than a third of the time to live.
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
    """Return how long a replica may owe an answer, given the time to live of the session (seconds)."""
    return min(max(SILENCE_TIMEOUT_MIN_S, ttl_s / 4), ttl_s / KEEP_ALIVES_PER_TTL)


class Heartbeat:
    """Runs from its creation until `stop`.

    Args:
        on_silent: called with a reason when the client must leave the replica.
    """

    def __init__(
        self, connection: ClientLink, session: ClientSession, clock: Clock, on_silent: Callable[[str], None]
    ) -> None:
        self._connection = connection
        self._session = session
        self._clock = clock
        self._on_silent = on_silent
        self._loop = asyncio.get_running_loop()
        # The hello has renewed the session as of when it was sent.
        hello_s = max(0.0, clock.now() - (session.expires_at - session.ttl_s))
        self._timeout_s = min(max(silence_timeout_s(session.ttl_s), 2 * hello_s), session.ttl_s)
        self._sent_at: dict[int, float] = {}  # keep-alive id -> when it was sent
        self._last_id = 0
        self._quiet_ticks = 0
        first_s = max(0.0, self._keep_alive_every_s - hello_s)
        self._keep_alive_timer = self._loop.call_later(first_s, self._keep_alive)
        self._tick_timer = self._loop.call_later(self._tick_every_s, self._tick)

    def __repr__(self) -> str:
        return f"<Heartbeat session={self._session.id} open={len(self._sent_at)} quiet={self._quiet_ticks}>"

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
        """Handle the answer to a keep-alive; ignore one that is not expected (any more)."""
        sent_at = self._sent_at.pop(request_id, None)
        if sent_at is None:
            return
        if code == Code.OK:
            self._session.renew(sent_at, self._clock.now())
        elif code == Code.BUSY:  # else a session could expire only because its client makes many calls
            self._keep_alive_timer.cancel()
            self._keep_alive_timer = self._loop.call_later(BUSY_PAUSE_S, self._keep_alive)

    def _keep_alive(self) -> None:
        self._keep_alive_timer = self._loop.call_later(self._keep_alive_every_s, self._keep_alive)
        if len(self._sent_at) >= _KEEP_ALIVES_OPEN_MAX:  # the replica answers, only not to these
            self._sent_at.pop(next(iter(self._sent_at)))
        self._last_id -= 1
        self._sent_at[self._last_id] = self._clock.now()
        self._connection.send(encode_frame([self._last_id, "keep_alive"]))

    def _tick(self) -> None:
        # Ticks are counted instead of time: if this process was paused for a while, the replica's answers
        # wait in the socket, and the replica was not silent.
        self._tick_timer = self._loop.call_later(self._tick_every_s, self._tick)
        if self._connection.has_received or not (self._sent_at or self._session.state.has_unanswered):
            self._quiet_ticks = 0
        else:
            self._quiet_ticks += 1
        self._connection.has_received = False
        if self._quiet_ticks >= _TICKS_PER_TIMEOUT:
            self._on_silent(f"silent for {self._timeout_s:.2f} s; on a slow line, set a longer session_ttl")
