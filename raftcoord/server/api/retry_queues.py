"""Retry queues: calls of `update` and `transact` that keep conflicting on a variable retry one at a time.

If all losers retried at once, n calls would take n²/2 attempts. So a loser asks for a *slot*
(`client/self_conflicts.py`). The leader holds these responses, and sends one for each new revision.

Invariants:
  1. A slot is only advice: the retry's condition decides. Its value is a linearizable read.
  2. A slot ends when its variable changes, when its client passes it on, or after `PATIENCE_S`. A slot that
     ends without a change serves several waiters, so n calls that give up take log n steps.
  3. Only a live session that may write the variable gets a slot. So a reader cannot delay writers, a revoked
     token gets no later value, and a deposed leader's queues are empty after `PATIENCE_S`.
"""

import asyncio
from collections import deque
from collections.abc import Iterable
from typing import Final

from raftcoord.machine import Machine
from raftcoord.objects.variable.operations import Delete, Get, Watch
from raftcoord.protocol.errors import Code
from raftcoord.server.api.read_barrier import ReadBarrier
from raftcoord.server.auth.authorizer import Authorizer
from raftcoord.server.net.connection import Connection, ConnectionState

PATIENCE_S: Final = 0.1
WAITERS_MAX: Final = 10_000  # per variable, and per connection; further calls retry without a slot
_NO_SLOT: Final = "a retry slot needs spare capacity and a session with write permission"


class RetryQueues:
    """The retry queues of the leader. `by_name` has a variable while one of its slots is in use."""

    def __init__(self, machine: Machine, barrier: ReadBarrier, authorizer: Authorizer) -> None:
        self._machine, self._barrier, self._authorizer = machine, barrier, authorizer
        self.by_name: dict[bytes, deque[tuple[Connection, int]]] = {}
        self._timers: dict[bytes, asyncio.TimerHandle] = {}

    @property
    def is_at_rest(self) -> bool:
        """Whether no slot is in use."""
        return not self.by_name

    def add(self, connection: Connection, request_id: int, watch: Watch) -> None:
        """Wait for a retry slot: [value, revision]. A watch that does not wait passes its slot on."""
        is_full = max(connection.unanswered_count, len(self.by_name.get(watch.name, ()))) >= WAITERS_MAX
        may_join = not is_full and self._may_write(connection, watch.name)
        if not (may_join and self._barrier.add(self._join, connection, (request_id, watch), is_read=True)):
            connection.respond(request_id, Code.BUSY, _NO_SLOT)

    def _join(self, connection: Connection, request: tuple[int, Watch]) -> None:
        request_id, watch = request
        if watch.wait:
            connection.park_request(request_id)
            self.by_name.setdefault(watch.name, deque()).append((connection, request_id))
            if watch.name not in self._timers:
                self._serve(watch.name, 1)
        else:
            connection.respond(request_id, Code.OK, None)
            if watch.name in self.by_name and self._state_of(watch.name)[1] == watch.seen_revision:
                self._serve(watch.name, 2)

    def on_changed(self, names: Iterable[bytes]) -> None:
        """Serve the next waiter of each of these variables."""
        for name in dict.fromkeys(filter(self.by_name.__contains__, names)):
            self._serve(name, 1)

    def _serve(self, name: bytes, count: int) -> None:
        """End the variable's slots, and give new ones to the next `count` waiters."""
        waiters, state, served = self.by_name[name], self._state_of(name), 0
        if name in self._timers:
            self._timers.pop(name).cancel()
        while waiters and served < count:
            connection, request_id = waiters.popleft()
            if connection.is_congested or connection.is_turn_full or not self._may_write(connection, name):
                connection.respond(request_id, Code.BUSY, _NO_SLOT)
            else:
                connection.respond_to_read(request_id, Code.OK, state)
                served += 1
        if served:
            loop = asyncio.get_running_loop()
            self._timers[name] = loop.call_later(PATIENCE_S, self._serve, name, 2 * count)
        else:
            del self.by_name[name]

    def _may_write(self, connection: Connection, name: bytes) -> bool:
        is_live = connection.state is ConnectionState.SESSION
        return is_live and self._authorizer.missing_permission(connection.principal, Delete(name)) is None

    def _state_of(self, name: bytes) -> tuple[bytes | None, int]:
        result = self._machine.query(Get(name, wait=False))
        return (result and result[1]) or (None, 0)
