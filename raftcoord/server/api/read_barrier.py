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

from raftcoord.protocol.tokens import NO_BEARER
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

    __slots__ = ("_of_tokens", "_pending", "_wake", "collected")

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._pending = 0
        self._of_tokens: Counter[str] = Counter()  # of `_pending`
        self.collected: list[Work] = []

    def __repr__(self) -> str:
        return f"<DeferredWork pending={self._pending}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no work waits, and none is counted."""
        return not (self._pending or self.collected)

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
        if connection.bearer:
            if self._of_tokens[connection.bearer] >= free:
                return False
            self._of_tokens[connection.bearer] += 1
        if not self.collected:  # else that turn is to come
            self._wake()
        self.collected.append((function, connection, argument, is_read))
        self._pending += 1
        return True

    def take(self) -> list[Work]:
        """Return the collected work; pass it to `run` once a barrier that is requested now was passed."""
        collected, self.collected = self.collected, []
        return collected

    def run(self, works: list[Work]) -> None:
        """Run work whose barrier was passed. Reads for which the turn has no room wait for the next one."""
        put_off: list[Work] = []
        is_full, had_one = False, {NO_BEARER}
        for work in works:
            function, connection, argument, is_read = work
            bearer = connection.bearer
            if is_read and is_full and bearer in had_one:
                put_off.append(work)
                continue
            self._count_down(bearer)
            function(connection, argument)
            if is_read:
                had_one.add(bearer)
                is_full = connection.is_turn_full
        if put_off:
            self.collected = put_off + self.collected

    def give_up(self, works: list[Work], instead: Callable[[Connection, Any], None]) -> None:
        """No barrier can be passed for this work: call another function with its arguments."""
        for _, connection, argument, _ in works:
            self._count_down(connection.bearer)
            instead(connection, argument)

    def _count_down(self, bearer: str) -> None:
        self._pending -= 1
        if bearer:
            self._of_tokens[bearer] -= 1

    def promote(self) -> None:
        """Do nothing: a term starts with no pending work."""

    def demote(self) -> None:
        """Forget everything: this replica is not the leader any more."""
        self._pending = 0
        self._of_tokens.clear()
        self.collected = []
