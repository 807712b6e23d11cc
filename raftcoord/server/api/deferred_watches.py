"""Keeps a burst of variable watches out of the log for a moment.

A change wakes all watchers of a variable at once, and each immediately sends its next `Watch`. Registering
these waits costs every replica more than the delivery costs the leader, and competes with the delivery. So in
a burst, the leader holds back a watch that would have to wait. If the variable changes again meanwhile, the
watch is served as a plain read, and never reaches the log.

Invariants:
  1. Deferring only delays a request before its read barrier, as a slow network could. So it cannot affect
     linearizability, and clients of every release tolerate it.
  2. A watch is released as soon as its variable changes, and after `DEFER_S` at the latest.
  3. An unanswered request holds back its client's confirmations. So only a connection's sole request in
     flight is deferred, and the connection's next request releases it.
  4. At most `DEFERRED_MAX` watches are deferred. Further watches are registered immediately.
"""

import asyncio
import math
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Final

from raftcoord.machine import Machine
from raftcoord.objects.variable.operations import Watch
from raftcoord.protocol.requests import ReceivedRequest
from raftcoord.server.net.connection import Connection

DEFER_S: Final = 0.2
BURST_WATCHES: Final = 50  # a burst begins after this many waiting watches within `DEFER_S`
DEFERRED_MAX: Final = 10_000
SESSION_TTL_MS_MIN: Final = 2000  # with less, the client could mistake the delay for a silent leader


class DeferredWatches:
    """The watches that the leader is holding back.

    Args:
        dispatch: handles a released watch like any other read.

    Attributes:
        by_connection: each deferred watch with its deadline in event loop time, earliest first.
    """

    def __init__(
        self, machine: Machine, dispatch: Callable[[Connection, ReceivedRequest[Watch]], None]
    ) -> None:
        self._machine = machine
        self._dispatch = dispatch
        self.by_connection: OrderedDict[Connection, tuple[ReceivedRequest[Watch], float]] = OrderedDict()
        self._by_name: dict[bytes, dict[Connection, None]] = {}
        self._window_ends_at = -math.inf
        self._window_count = 0
        self._timer: asyncio.TimerHandle | None = None

    def __repr__(self) -> str:
        return f"<DeferredWatches count={len(self.by_connection)}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no watch is deferred."""
        return not (self.by_connection or self._by_name)

    def add(self, connection: Connection, request: ReceivedRequest[Watch]) -> None:
        """Defer a watch, or dispatch it now. The connection must have no deferred watch."""
        if (
            len(connection.in_flight) == 1
            and connection.ttl_ms >= SESSION_TTL_MS_MIN
            and len(self.by_connection) < DEFERRED_MAX
            and self._machine.query(request.operation) is None
        ):
            loop = asyncio.get_running_loop()
            now = loop.time()
            if now >= self._window_ends_at:
                self._window_ends_at, self._window_count = now + DEFER_S, 0
            self._window_count += 1
            if self._window_count > BURST_WATCHES:
                self.by_connection[connection] = request, now + DEFER_S
                self._by_name.setdefault(request.operation.name, {})[connection] = None
                if self._timer is None:
                    self._timer = loop.call_at(now + DEFER_S, self._release_due, now + DEFER_S)
                return
        self._dispatch(connection, request)

    def release(self, connection: Connection) -> None:
        """Dispatch the connection's deferred watch."""
        request, _ = self.by_connection.pop(connection)
        watchers = self._by_name[request.operation.name]
        del watchers[connection]
        if not watchers:
            del self._by_name[request.operation.name]
        self._dispatch(connection, request)

    def on_changed(self, names: Iterable[bytes]) -> None:
        """Release the watches on these objects, which have changed."""
        for name in filter(self._by_name.__contains__, names):
            for connection in self._by_name.pop(name):
                self._dispatch(connection, self.by_connection.pop(connection)[0])

    def _release_due(self, due_at: float) -> None:
        loop, self._timer = asyncio.get_running_loop(), None
        now = max(due_at, loop.time())  # uvloop rounds to milliseconds
        while self.by_connection:
            connection, (_, deadline) = next(iter(self.by_connection.items()))
            if deadline > now:
                self._timer = loop.call_at(deadline, self._release_due, deadline)
                return
            self.release(connection)

    def promote(self) -> None:
        """Do nothing: a term starts with no deferred watches."""

    def demote(self) -> None:
        """Drop all deferred watches. Their clients are redirected, and send them again."""
        self.by_connection.clear()
        self._by_name.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
