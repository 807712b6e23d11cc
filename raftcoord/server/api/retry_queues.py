"""Retry queues: calls of `update` and `transact` that keep conflicting on a variable retry one at a time.

If all losers retried at once, n calls would take n²/2 attempts. So a loser asks for a *slot*
(`client/self_conflicts.py`). The leader holds these responses, and sends one for each new revision.

Invariants:
  1. A slot is only advice: the retry's condition decides. No write, and no response to a write, is delayed.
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
from raftcoord.server.auth.authorizer import Authorizer
from raftcoord.server.net.connection import TOO_MUCH_WORK, Connection, ConnectionState

PATIENCE_S: Final = 0.1
WAITERS_MAX: Final = 10_000  # per variable, and per connection; further calls retry without a slot


class RetryQueues:
    """The retry queues of the leader. `by_name` has a variable while one of its slots is in use."""

    def __init__(self, machine: Machine, authorizer: Authorizer) -> None:
        self._machine, self._authorizer = machine, authorizer
        self.by_name: dict[bytes, deque[tuple[Connection, int]]] = {}
        self._timers: dict[bytes, asyncio.TimerHandle] = {}

    @property
    def is_at_rest(self) -> bool:
        """Whether no slot is in use."""
        return not self.by_name

    def add(self, connection: Connection, request_id: int, watch: Watch) -> None:
        """Wait for a slot to retry a write of a variable, and return its [value, revision]. A watch that does
        not wait passes on the slot of its revision.
        """
        name = watch.name
        if not self._may_write(connection, name):
            connection.respond(request_id, Code.REFUSED, "this request needs a session with write permission")
        elif not watch.wait:
            connection.respond(request_id, Code.OK, None)
            if name in self.by_name and self._state_of(name)[1] == watch.seen_revision:
                self._serve(name, 2)
        elif connection.unanswered_count > WAITERS_MAX or len(self.by_name.get(name, ())) >= WAITERS_MAX:
            connection.respond(request_id, Code.BUSY, TOO_MUCH_WORK)
        else:
            connection.park_request(request_id)
            self.by_name.setdefault(name, deque()).append((connection, request_id))
            if name not in self._timers:
                self._serve(name, 1)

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
                connection.respond(request_id, Code.BUSY, TOO_MUCH_WORK)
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
