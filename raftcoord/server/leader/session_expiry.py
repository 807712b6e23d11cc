"""Measures the time to live of every session; on the ready leader only.

Expiry itself is a command in the log. This file only decides when to propose it.

Invariants:
  1. The leader proposes the expiry of a session only after a full time to live on its own clock. That counts
     from the client's last message, from the opening of the session, or from the moment when this replica
     became the ready leader, whichever is latest.
  2. Once its expiry is proposed, a session is `expiring`, and no answer says any more that it is alive. Else
     a client could rely on a lock that the log is about to release.
  3. Renewing costs nothing: the connection records the time of the last message anyway.
  4. A token does not get more sessions than it leaves free for others.
"""

from __future__ import annotations

import logging
from typing import Any, Final

from raftcoord.machine import Machine, SessionView
from raftcoord.machine.machine import SESSIONS_MAX
from raftcoord.protocol.requests import Command
from raftcoord.protocol.sessions import ExpireSessions
from raftcoord.protocol.tokens import ANONYMOUS
from raftcoord.runtime import Clock
from raftcoord.server.net.connection import Connection
from raftcoord.server.proposals.batcher import Batcher
from raftcoord.server.timer_heap import TimerHeap

logger = logging.getLogger(__name__)

EXPIRIES_PER_COMMAND_MAX: Final = 1000


class SessionEntry:
    """One live session in the leader's memory.

    `renewed_at` is when it was opened, attached or detached, or when this replica became leader. `expiring`
    is never reset: the command will be applied unless this replica loses leadership.
    """

    __slots__ = ("connection", "ended", "expiring", "nonce", "renewed_at", "session_id", "token", "ttl_ms")

    def __init__(self, view: SessionView, now: float) -> None:
        self.session_id = view.id
        self.ttl_ms = view.ttl_ms
        self.nonce = view.nonce
        self.token = view.token
        self.renewed_at = now
        self.expiring = False
        self.ended = False
        self.connection: Connection | None = None

    def __repr__(self) -> str:
        return (
            f"<SessionEntry {self.session_id} ttl_ms={self.ttl_ms} renewed_at={self.renewed_at:.3f} "
            f"expiring={self.expiring} ended={self.ended} attached={self.connection is not None}>"
        )

    def deadline(self) -> float | None:
        """Return when it expires, in seconds; None if it has ended. Not used once expiry is proposed."""
        if self.ended:
            return None
        connection = self.connection
        heard_at = (
            self.renewed_at if connection is None else max(self.renewed_at, connection.last_received_at)
        )
        return heard_at + self.ttl_ms / 1000


class SessionExpirer:
    """The table of live sessions and their deadlines."""

    __slots__ = ("_batcher", "_clock", "_deadlines", "_machine", "entries")

    def __init__(self, *, machine: Machine, batcher: Batcher, clock: Clock) -> None:
        self._machine = machine
        self._batcher = batcher
        self._clock = clock
        self._deadlines: TimerHeap[SessionEntry] = TimerHeap(clock, SessionEntry.deadline, self._expire)
        self.entries: dict[int, SessionEntry] = {}

    def __repr__(self) -> str:
        return f"<SessionExpirer sessions={len(self.entries)} {self._deadlines!r}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no session is known, and none can expire."""
        return not self.entries and self._deadlines.is_at_rest

    def promote(self) -> None:
        """Track every session in the state machine, each with a full TTL (invariant 1)."""
        self.demote()
        now = self._clock.now()
        for view in self._machine.sessions():
            self._track(view, now)

    def demote(self) -> None:
        """Forget everything: another replica measures now."""
        self.entries.clear()
        self._deadlines.clear()

    def on_opened(self, view: SessionView) -> None:
        """A session was opened; do nothing if it is known."""
        if view.id not in self.entries:
            self._track(view, self._clock.now())

    def on_ended(self, session_id: int) -> SessionEntry | None:
        """A session has ended in the machine; return its entry if there was one."""
        entry = self.entries.pop(session_id, None)
        if entry is not None:
            entry.ended = True
        return entry

    def find_live(self, session_id: int) -> SessionEntry | None:
        """Return the session's entry unless it has ended or is expiring."""
        entry = self.entries.get(session_id)
        return None if entry is None or entry.expiring else entry

    def has_room_for(self, principal: str) -> bool:
        """Whether the bearer of this token may open another session (invariant 4)."""
        free = SESSIONS_MAX - len(self.entries)
        if principal == ANONYMOUS or len(self.entries) < free:  # to count them takes a while
            return True
        return sum(entry.token == principal for entry in self.entries.values()) < free

    def attach(self, entry: SessionEntry, connection: Connection) -> None:
        """Connect a session to a connection, and close its previous one."""
        previous, entry.connection = entry.connection, connection
        entry.renewed_at = self._clock.now()
        connection.session, connection.ttl_ms = entry.session_id, entry.ttl_ms
        if previous is not None:
            previous.close()

    def detach(self, connection: Connection) -> None:
        """A connection has ended; its session lives for a time to live after the client's last message."""
        entry = self.entries.get(connection.session)
        if entry is not None and entry.connection is connection:
            entry.connection = None
            entry.renewed_at = max(entry.renewed_at, connection.last_received_at)

    def _track(self, view: SessionView, now: float) -> None:
        entry = self.entries[view.id] = SessionEntry(view, now)
        self._deadlines.add(entry)

    def _expire(self, due: list[SessionEntry]) -> None:
        expired = []
        for entry in due:
            if entry.connection is not None and entry.connection.renew_if_backlogged():
                self._deadlines.add(entry)
                continue
            entry.expiring = True
            expired.append(entry.session_id)
        for start in range(0, len(expired), EXPIRIES_PER_COMMAND_MAX):
            self._propose(expired[start : start + EXPIRIES_PER_COMMAND_MAX])

    def _propose(self, session_ids: list[int]) -> None:
        logger.info("sessions_expiring count=%d first=%d", len(session_ids), session_ids[0])
        command: Command[Any] = Command(0, 0, 0, ExpireSessions(session_ids))
        self._batcher.submit(_ignore_result, command, bounded=False)


def _ignore_result(sequence: int, code: int, payload: Any) -> None:
    """The machine reports which sessions have ended."""
