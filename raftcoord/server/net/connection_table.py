"""The table of a replica's client connections: enforces connection limits and idle timeouts.

Invariants:
  1. Each connection gets one write per turn.
  2. A connection over the limit is refused, unless it belongs to an administrator (`server/api/handshake.py`)
     or to a token with few connections, so no token can lock others out. If `FdBudget.surplus` connections
     are already over the limit, further ones are aborted.
  3. At the limit, standby connections and connections without a hello are evicted for new ones. Of the
     latter, the oldest from the host with the most goes first.
  4. If incomplete frames use too much memory, the largest frame of the token that buffers the most is
     dropped with its connection.
  5. An idle client is disconnected, unless this replica has paused reading from it.
  6. While responses wait behind a large message to a follower, waiting clients are reassured every
     `UPLOAD_ACK_INTERVAL_S`. They would otherwise reconnect, and their handshakes would wait just as long.
"""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import takewhile
from typing import Final

from raftcoord.runtime import Clock
from raftcoord.runtime.clock import cpu_clock_for
from raftcoord.runtime.load_shedding import from_busiest_host
from raftcoord.server.config.settings import Limits
from raftcoord.server.health.operator_warnings import CONNECTIONS_WARNING_RATIO, ConnectionUsage
from raftcoord.server.host.fd_limit import FdBudget
from raftcoord.server.metrics import Metrics
from raftcoord.server.net.backlog import Backlog
from raftcoord.server.net.connection import (
    CLOSE_GRACE_S,
    HELLO_TIMEOUT_S,
    UPLOAD_ACK_INTERVAL_S,
    Connection,
    ConnectionContext,
    ConnectionState,
)
from raftcoord.server.net.usage import UsageTable
from raftcoord.server.timer_heap import TimerHeap

logger = logging.getLogger(__name__)

RESERVED_SLOTS_PER_TOKEN: Final = 8  # admitted even over the connection limit
HELLO_GRACE_S: Final = 0.5  # time to send a hello before the connection can be evicted
REJECTIONS_LOGGED_MAX: Final = 20  # per window; the metric counts all of them
REJECTIONS_WINDOW_S: Final = 10.0


class Connections:
    """The open connections, kept in arrival order so that simulations are deterministic.

    Args:
        fd_budget: limits the number of open connections.
        wake: requests a turn, which calls `flush`.
        on_closed: called with each connection that has closed.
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
            intake=Backlog(clock.now),
        )
        self.usage = UsageTable(clock.now(), cpu_clock_for(clock))
        self._on_closed = on_closed
        self._open: dict[Connection, None] = {}
        self._idle_timer = TimerHeap(clock, Connection.idle_deadline, self._close_idle)
        self._all_closed: asyncio.Event | None = None
        self._rejections_logged = 0
        self._rejections_since = self._reassured_at = float("-inf")

    def __repr__(self) -> str:
        return f"<Connections open={len(self._open)}>"

    def __len__(self) -> int:
        return len(self._open)

    def __iter__(self) -> Iterator[Connection]:
        return iter(list(self._open))  # a copy, since the caller may close connections

    @property
    def is_at_rest(self) -> bool:
        """Whether no connection is open, and all buffers and timers have been released."""
        shared = self.shared
        held = shared.unflushed or shared.buffered_bytes or shared.unread_bytes or shared.turn_bytes
        return not (self._open or held or shared.queued_bytes) and self._idle_timer.is_at_rest

    async def close(self) -> None:
        """Close all connections, and wait for their last responses to be written or a grace period to end."""
        self._all_closed = asyncio.Event()
        for connection in self:
            connection.close()
        self._idle_timer.clear()
        self.shared.intake.clear()
        if self._open:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._all_closed.wait(), 2 * CLOSE_GRACE_S)

    def flush(self) -> None:
        """Write all queued messages, with one write per connection."""
        shared = self.shared
        unflushed, shared.unflushed = shared.unflushed, []
        for connection in unflushed:
            connection.flush()
        shared.turn_bytes = 0
        shared.intake.renew()

    def reassure_waiting(self) -> None:
        """Keep invariant 6. Call this only while a follower backs this leader, or it would strand clients."""
        now = self.shared.clock.now()
        if now >= self._reassured_at + UPLOAD_ACK_INTERVAL_S:
            self._reassured_at = now
            for connection in self:
                if connection.in_flight:
                    connection.reassure(now)

    def count_rejection(self, connection: Connection, reason: str, text: str) -> None:
        """Count a rejected connection, and log it subject to a rate limit."""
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

    def limit_usage(self) -> ConnectionUsage:
        """Return how close this replica is to its connection limit."""
        standbys, limit = self.shared.standby_handlers, self._fd_budget.clients
        used = len(self._open) - len(standbys)
        if used < CONNECTIONS_WARNING_RATIO * limit:
            return ConnectionUsage(used, limit)
        counts = Counter(each.principal for each in self._open if each not in standbys)
        return ConnectionUsage(used, limit, counts.most_common(1)[0])

    def has_reserved_slot(self, connection: Connection) -> bool:
        """Whether a connection over the limit is admitted because its token has few connections.

        Half of the surplus slots are reserved for administrators.
        """
        if not connection.principal or len(self) > self._fd_budget.clients + self._fd_budget.surplus // 2:
            return False
        return sum(each.principal == connection.principal for each in self._open) <= RESERVED_SLOTS_PER_TOKEN

    # --- callbacks from connections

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
        """Evict a standby connection or one whose hello is overdue. Return whether there was one."""
        for connection in self.shared.standby_handlers:
            if connection.state is ConnectionState.STANDBY:  # otherwise its handshake is in progress
                connection.close()
                return True
        now = self.shared.clock.now()
        recent = takewhile(lambda each: each.connected_at > now - 2 * HELLO_TIMEOUT_S, reversed(self._open))
        waiting = [each for each in recent if each.state is ConnectionState.HELLO]  # newest first
        if not waiting:
            return False
        oldest = from_busiest_host(waiting)[-1]
        if oldest.connected_at > now - HELLO_GRACE_S:
            return False
        oldest.reject("no_hello", "evicted at the connection limit")
        return True

    def _free_memory(self) -> None:
        """Abort the connection with the largest incomplete frame of the token that buffers the most."""
        sizes: Counter[str] = Counter()
        for connection in self._open:
            sizes[connection.principal] += connection.buffered_bytes
        top_principal, _ = sizes.most_common(1)[0]
        largest = max(
            (each for each in self._open if each.principal == top_principal),
            key=lambda each: each.buffered_bytes,
        )
        text = f"incomplete frames use too much memory; this client buffers {largest.buffered_bytes} bytes"
        largest.reject("incomplete_frames", text)

    def _unregister(self, connection: Connection) -> None:
        self._open.pop(connection, None)
        self._on_closed(connection)
        self.usage.collect(connection)
        if self._all_closed is not None and not self._open:
            self._all_closed.set()

    def _close_idle(self, due: list[Connection]) -> None:
        for connection in due:
            if connection.renew_if_backlogged():
                self._idle_timer.add(connection)
            elif connection.state is ConnectionState.HELLO:
                connection.reject("hello_timeout", "the handshake timed out")
            else:
                connection.reject("silence", "the client was idle for too long")
