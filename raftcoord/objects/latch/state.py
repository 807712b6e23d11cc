"""Replicated state of countdown latches.

Invariants:
  1. A latch whose count is 0 has no waiters.
  2. A latch is in the table from its first countdown until it is deleted, and earlier while it has waiters.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Any

from msgspec import Struct, field

from raftcoord.machine.context import Context
from raftcoord.machine.object_kind import TOO_MANY_OBJECTS, ObjectView
from raftcoord.machine.outcome import DONE, OK, Result
from raftcoord.machine.session import Session
from raftcoord.machine.unused_ttl import IdleTimer, KindWithUnusedTtl
from raftcoord.machine.wait_queue import Waiters, encode_waiters
from raftcoord.objects.latch.operations import CountDown, CountDownTimed, Delete, Left, Wait
from raftcoord.protocol.errors import Code

_UNSET: Result = (int(Code.UNSET), None)


class Latch(Struct, eq=False):
    """One latch and its waiters."""

    name: bytes
    initial_count: int
    remaining: int
    mark: int
    waiters: Waiters = field(default_factory=OrderedDict)
    size_bytes: int = 0
    idle_timer: IdleTimer | None = None

    def fields(self) -> list[Any]:
        """Return the snapshot fields."""
        return [
            self.name,
            self.initial_count,
            self.remaining,
            encode_waiters(self.waiters),
            *(self.idle_timer or ()),
        ]


class Latches(KindWithUnusedTtl[Latch]):
    """The table of latches, and their operation handlers."""

    name = "latch"
    tag = "latches"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.on(CountDown, self._count_down)
        self.on(CountDownTimed, self._count_down)
        self.on(Wait, self._wait)
        self.on(Delete, self._delete)
        self.on_read(Wait, self._query_wait)
        self.on_read(Left, self._left)

    def _conflict(self, operation: CountDown | Wait | Left) -> Result | None:
        """Return CONFLICT if the operation's initial count differs from the latch's, otherwise None."""
        latch = self.table.get(operation.name)
        if latch is None or latch.initial_count == operation.begins_at:
            return None
        return int(Code.CONFLICT), [latch.initial_count]

    @staticmethod
    def _latch_factory(count: int) -> Callable[[bytes, int], Latch]:
        return lambda name, mark: Latch(name, count, count, mark)

    def _count_down(self, session: Session, sequence: int, operation: CountDown) -> Result:
        conflict = self._conflict(operation)
        if conflict is not None:
            return conflict
        latch = self.get_or_create(operation.name, self._latch_factory(operation.begins_at))
        if latch is None:
            return TOO_MANY_OBJECTS
        latch.remaining = max(latch.remaining - operation.by, 0)
        if not latch.remaining:
            self.context.end_waits(latch.waiters, DONE)
        self.mark_used(latch, operation)
        return OK, latch.remaining

    def _wait(self, session: Session, sequence: int, operation: Wait) -> Result:
        factory = self._latch_factory(operation.begins_at)
        return self._query_wait(operation) or self.wait_for(factory, session, sequence, operation)

    def _delete(self, session: Session, sequence: int, operation: Delete) -> Result:
        latch = self.table.get(operation.name)
        if latch is None:
            return OK, False
        self.delete(operation.name)
        self.context.end_waits(latch.waiters, (int(Code.CLOSED), None))
        return OK, True

    def _query_wait(self, operation: Wait) -> Result | None:
        conflict = self._conflict(operation)
        if conflict is not None:
            return conflict
        latch = self.table.get(operation.name)
        if latch is not None and not latch.remaining:
            return DONE
        return None if operation.wait else _UNSET

    def _left(self, operation: Left) -> Result:
        latch = self.table.get(operation.name)
        return self._conflict(operation) or (OK, operation.begins_at if latch is None else latch.remaining)

    def view(self, name: bytes) -> ObjectView:
        latch = self.table[name]
        return ObjectView(latch.size_bytes, wait_queues=(latch.waiters,))

    def serve(self, name: bytes) -> None:
        latch = self.table.get(name)
        if latch is not None and latch.remaining == latch.initial_count and not latch.waiters:
            self.drop(name)
        elif latch is not None:
            self.update_timer(latch)

    def decode(self, fields: list[Any]) -> Latch:
        name, begins_at, left, waiters = fields
        latch = self.table[name] = Latch(name, begins_at, left, self.context.cow.generation)
        self.restore_waiters(latch.waiters, name, waiters)
        return latch
