"""Work that must wait for a read barrier: reads, keep-alives, and attaching to a session.

Invariants:
  1. Work runs only after a barrier that was requested after the work was added. So a deposed leader that does
     not know it yet never runs any.
  2. Within a turn, work runs in the order in which it was added.
  3. Reads with large answers are spread over several turns, and each token has one in each. Other work does
     not wait for them: clients must learn in time that their sessions live.
  4. A token never has more work here than it leaves free for others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any, Final, TypeAlias

from raftcoord.protocol.tokens import ANONYMOUS
from raftcoord.server.net.connection import Connection

READS_PENDING_MAX: Final = 200_000
OTHERS_PENDING_MAX: Final = 400_000  # reads included: they leave room for keep-alives

Work: TypeAlias = tuple[Callable[[Connection, Any], None], Connection, Any, bool]  # whether it is a read


class ReadBarrier:
    """Collects the work that arrives between two turns, so that one barrier serves all of it.

    Args:
        wake: sees to a turn, in which the collected work gets a barrier.

    Attributes:
        collected: work without a barrier so far.
    """

    __slots__ = ("_pending", "_pending_by_token", "_wake", "queued")

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._pending = 0
        self._pending_by_token: Counter[str] = Counter()  # of `_pending`
        self.queued: list[Work] = []

    def __repr__(self) -> str:
        return f"<ReadBarrier pending={self._pending}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no work waits, and none is counted."""
        return not (self._pending or self.queued)

    def add(
        self,
        function: Callable[[Connection, Any], None],
        connection: Connection,
        argument: Any,
        *,
        is_read: bool = False,
    ) -> bool:
        """Run `function(connection, argument)` behind the next barrier; False if too much work waits."""
        free = (READS_PENDING_MAX if is_read else OTHERS_PENDING_MAX) - self._pending
        if free <= 0:
            return False
        if connection.principal:
            if self._pending_by_token[connection.principal] >= free:
                return False
            self._pending_by_token[connection.principal] += 1
        if not self.queued:  # else that turn is to come
            self._wake()
        self.queued.append((function, connection, argument, is_read))
        self._pending += 1
        return True

    def take(self) -> list[Work]:
        """Return the collected work; pass it to `run` once a barrier that is requested now was passed."""
        queued, self.queued = self.queued, []
        return queued

    def run(self, items: list[Work]) -> None:
        """Run work whose barrier was passed. Reads for which the turn has no room wait for the next one."""
        deferred: list[Work] = []
        is_full, served = False, {ANONYMOUS}
        for work in items:
            function, connection, argument, is_read = work
            principal = connection.principal
            if is_read and is_full and principal in served:
                deferred.append(work)
                continue
            self._decrement_pending(principal)
            function(connection, argument)
            if is_read:
                served.add(principal)
                is_full = connection.is_turn_full
        if deferred:
            self.queued = deferred + self.queued

    def abort(self, items: list[Work], fallback: Callable[[Connection, Any], None]) -> None:
        """No barrier can be passed for this work: call another function with its arguments."""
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
        """Forget everything: this replica is not the leader any more."""
        self._pending = 0
        self._pending_by_token.clear()
        self.queued = []
