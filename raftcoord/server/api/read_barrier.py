"""The queue of work that waits for a read barrier: linearizable reads, keep-alives and session attachment.

A read barrier is Raft's ReadIndex protocol (thesis, 6.4): a quorum confirms that the leader is still the
leader, and the state machine catches up with the commit index.

Invariants:
  1. Work runs only after a barrier that was requested after the work was added. So a leader that has been
     deposed without knowing it never runs any.
  2. A connection's reads run in FIFO order.
  3. Reads beyond a turn's time slice or response budget wait in a fair backlog (`server/net/backlog.py`).
     They need no second barrier, because the applied state only gets newer. Other work does not wait for
     them, because keep-alives must be answered in time.
  4. A token never holds more slots in the queue than it leaves free.
  5. An exception in one client's work affects no other client.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, Final, TypeAlias

from raftcoord.server.net.backlog import Backlog
from raftcoord.server.net.connection import Connection

READS_PENDING_MAX: Final = 200_000
OTHERS_PENDING_MAX: Final = 400_000  # includes reads, whose lower limit leaves room for keep-alives

Work: TypeAlias = tuple[Callable[[Connection, Any], None], Connection, Any, bool]  # the bool is `is_read`


class ReadBarrier:
    """Batches the work that arrives between two turns, so that one barrier covers all of it.

    Args:
        wake: requests a turn, which starts a barrier for the queued work.
        now: reads the replica's clock.

    Attributes:
        queued: work for which no barrier has been requested yet.
    """

    __slots__ = ("_backlog", "_pending", "_pending_by_token", "_wake", "queued")

    def __init__(self, wake: Callable[[], None], now: Callable[[], float]) -> None:
        self._wake = wake
        self._backlog = Backlog(now)
        self._pending = 0
        self._pending_by_token: Counter[str] = Counter()  # each token's share of `_pending`
        self.queued: list[Work] = []

    def __repr__(self) -> str:
        return f"<ReadBarrier pending={self._pending}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no work is queued or waiting for a barrier."""
        return not (self._pending or self.queued)

    def add(
        self,
        function: Callable[[Connection, Any], None],
        connection: Connection,
        argument: Any,
        *,
        is_read: bool = False,
    ) -> bool:
        """Run `function(connection, argument)` after the next barrier. Return False if the queue is full."""
        free = (READS_PENDING_MAX if is_read else OTHERS_PENDING_MAX) - self._pending
        if free <= 0:
            return False
        if connection.principal:
            if self._pending_by_token[connection.principal] >= free:
                return False
            self._pending_by_token[connection.principal] += 1
        if not self.queued:  # otherwise a turn was already requested
            self._wake()
        self.queued.append((function, connection, argument, is_read))
        self._pending += 1
        return True

    def take(self) -> list[Work]:
        """Remove and return the queued work. Request a barrier for it now, and call `run` once that
        passes.
        """
        queued, self.queued = self.queued, []
        return queued

    def run(self, items: Iterable[Work]) -> None:
        """Run work whose barrier has passed, and defer the reads beyond the budget. Call once per turn."""
        backlog = self._backlog
        backlog.renew()
        now = backlog.now
        started_at = now()
        end_at = started_at + backlog.left_s
        for function, connection, argument, is_read in items:
            if is_read and (started_at >= end_at or connection.is_turn_full):
                backlog.defer(self._run_deferred, connection, (function, argument))
                continue
            self._pending -= 1  # `_decrement_pending`, inlined
            if connection.principal:
                self._pending_by_token[connection.principal] -= 1
            if not is_read:
                started_at = now()  # deferring other clients' reads took time
            try:
                function(connection, argument)
            except Exception as error:
                connection.fail(error, "ReadBarrier")
            ended_at = now()
            connection.busy_s += ended_at - started_at
            started_at = ended_at

    def _run_deferred(
        self, connection: Connection, read: tuple[Callable[[Connection, Any], None], Any]
    ) -> None:
        function, argument = read
        self._decrement_pending(connection.principal)
        try:
            function(connection, argument)
        except Exception as error:
            connection.fail(error, "ReadBarrier")

    def abort(self, items: list[Work], fallback: Callable[[Connection, Any], None]) -> None:
        """Call `fallback` instead of each item's function, because its barrier failed."""
        for _, connection, argument, _ in items:
            self._decrement_pending(connection.principal)
            fallback(connection, argument)

    def _decrement_pending(self, principal: str) -> None:
        self._pending -= 1
        if principal:
            self._pending_by_token[principal] -= 1

    def promote(self) -> None:
        """Do nothing: a term starts with no pending work."""

    def demote(self) -> None:
        """Drop all pending work, since its barriers will never pass."""
        self._pending = 0
        self._pending_by_token.clear()
        self._backlog.clear()
        self.queued = []
