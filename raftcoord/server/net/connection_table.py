"""All client connections of one replica: limits their number, and flushes and closes them.

Invariants:
  1. Each connection gets one write in a turn.
  2. A connection over the limit gets a refusal, unless it is that of an administrator (`server/api/handshake.py`), or of
     a token with few connections: no token keeps others out. If more than `FdBudget.surplus` wait for theirs,
     further ones are cut off.
  3. Connections that stand by, or are without a hello, keep no place that others need. Of the latter, the
     address with most of them loses the oldest one.
  4. If incomplete frames take too much memory, the token with most of them loses the largest one.
  5. A client that is silent for too long is cut off, unless this replica has stopped reading from it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import takewhile
from typing import Final

from raftcoord.runtime import Clock
from raftcoord.runtime.load_shedding import from_busiest_host
from raftcoord.server.config.settings import Limits
from raftcoord.server.host.fd_limit import FdBudget
from raftcoord.server.metrics import Metrics
from raftcoord.server.net.connection import (
    CLOSE_GRACE_S,
    HELLO_TIMEOUT_S,
    Connection,
    ConnectionContext,
    ConnectionState,
)
from raftcoord.server.timer_heap import TimerHeap

logger = logging.getLogger(__name__)

RESERVED_SLOTS_PER_TOKEN: Final = 8  # which it gets although others have taken all
HELLO_GRACE_S: Final = 0.5  # so long a client may take for its hello, whoever needs its place
REJECTIONS_LOGGED_MAX: Final = 20  # in one window; all are counted
REJECTIONS_WINDOW_S: Final = 10.0


class Connections:
    """The open connections in the order of their arrival, so that simulated runs can be repeated.

    Args:
        shares: how many may be open.
        wake: asks for a turn, in which `flush` is called.
        closed: called with every connection that has ended.
    """

    def __init__(
        self,
        *,
        clock: Clock,
        limits: Limits,
        fd_budget: FdBudget,
        metrics: Metrics,
        wake: Callable[[], None],
        on_closed: Callable[[Connection], None],
    ) -> None:
        self._fd_budget = fd_budget
        self.shared = ConnectionContext(
            clock=clock,
            limits=limits,
            metrics=metrics,
            on_opened=self._register,
            on_closed=self._unregister,
            on_rejected=self.count_rejection,
            on_buffers_full=self._free_memory,
            wake=wake,
        )
        self._on_closed = on_closed
        self._open: dict[Connection, None] = {}
        self._idle_timer = TimerHeap(clock, Connection.idle_deadline, self._close_idle)
        self._all_closed: asyncio.Event | None = None
        self._rejections_logged = 0
        self._rejections_since = float("-inf")

    def __repr__(self) -> str:
        return f"<Connections open={len(self._open)}>"

    def __len__(self) -> int:
        return len(self._open)

    def __iter__(self) -> Iterator[Connection]:
        return iter(list(self._open))  # a caller may close connections meanwhile

    @property
    def is_at_rest(self) -> bool:
        """Whether no connection is open, and nothing is kept of those that were."""
        shared = self.shared
        held = shared.unflushed or shared.buffered_bytes or shared.unread_bytes or shared.turn_bytes
        return not (self._open or held) and self._idle_timer.is_at_rest

    async def close(self) -> None:
        """Close all; return when their last answers are written, or after a grace time."""
        self._all_closed = asyncio.Event()
        for connection in self:
            connection.close()
        self._idle_timer.clear()
        if self._open:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._all_closed.wait(), 2 * CLOSE_GRACE_S)

    def flush(self) -> None:
        """Write all messages, in one write for each connection."""
        unflushed, self.shared.unflushed = self.shared.unflushed, []
        for connection in unflushed:
            connection.flush()
        self.shared.turn_bytes = 0

    def count_rejection(self, connection: Connection, reason: str, text: str) -> None:
        """Count that a client has broken the protocol, and log it within bounds."""
        self.shared.metrics.rejected[reason] += 1
        now = self.shared.clock.now()
        if now - self._rejections_since > REJECTIONS_WINDOW_S:
            self._rejections_since = now
            self._rejections_logged = 0
        self._rejections_logged += 1
        if self._rejections_logged <= REJECTIONS_LOGGED_MAX:
            logger.warning("client_rejected peer=%s reason=%s text=%r", connection.peer, reason, text)
        elif self._rejections_logged == REJECTIONS_LOGGED_MAX + 1:
            logger.warning("client_rejections_not_logged for_s=%g", REJECTIONS_WINDOW_S)

    def has_reserved_slot(self, connection: Connection) -> bool:
        """Whether a client over the limit gets in, because its token has few connections.

        Half of the places over the limit stay free for administrators.
        """
        if not connection.principal or len(self) > self._fd_budget.clients + self._fd_budget.surplus // 2:
            return False
        return sum(each.principal == connection.principal for each in self._open) <= RESERVED_SLOTS_PER_TOKEN

    # Called by connections.

    def _register(self, connection: Connection) -> None:
        self.shared.metrics.connections_accepted += 1
        surplus = len(self._open) - self._fd_budget.clients
        if surplus >= 0 and self._evict_idle():
            surplus -= 1
        self._open[connection] = None
        if surplus >= self._fd_budget.surplus:
            connection.reject("too_many", "connection limit")
            return
        connection.is_over_limit = surplus >= 0
        self._idle_timer.add(connection)

    def _evict_idle(self) -> bool:
        """Close a connection that stands by, or keeps this replica waiting; return whether there is one."""
        for connection in self.shared.standby_handlers:
            if connection.state is ConnectionState.STANDBY:  # else it is about to get a session
                connection.close()
                return True
        now = self.shared.clock.now()
        recent = takewhile(lambda each: each.connected_at > now - 2 * HELLO_TIMEOUT_S, reversed(self._open))
        waiting = [each for each in recent if each.state is ConnectionState.HELLO]  # the newest one first
        if not waiting:
            return False
        oldest = from_busiest_host(waiting)[-1]
        if oldest.connected_at > now - HELLO_GRACE_S:
            return False
        oldest.reject("no_hello", "others need its place")
        return True

    def _free_memory(self) -> None:
        """Cut off a connection with a large incomplete frame."""
        sizes: Counter[str] = Counter()
        for connection in self._open:
            sizes[connection.principal] += connection.buffered_bytes
        top_principal, _ = sizes.most_common(1)[0]
        largest = max(
            (each for each in self._open if each.principal == top_principal),
            key=lambda each: each.buffered_bytes,
        )
        text = f"incomplete frames of all clients are too large; {largest.buffered_bytes} bytes here"
        largest.reject("incomplete_frames", text)

    def _unregister(self, connection: Connection) -> None:
        self._open.pop(connection, None)
        self._on_closed(connection)
        if self._all_closed is not None and not self._open:
            self._all_closed.set()

    def _close_idle(self, due: list[Connection]) -> None:
        for connection in due:
            if connection.renew_if_backlogged():
                self._idle_timer.add(connection)
            elif connection.state is ConnectionState.HELLO:
                connection.reject("hello_timeout", "the hello timed out")
            else:
                connection.reject("silence", "the client was silent for too long")
