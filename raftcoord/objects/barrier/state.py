"""Replicated state of barriers.

Invariants:
  1. Fewer than `parties` calls are waiting: the last arrival completes all waits.
  2. A broken barrier has no waiters.
  3. A wait that ends before the last party arrives, or before it is even registered, breaks the barrier.
  4. A barrier is in the table while it has waiters or is broken.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Any

from msgspec import Struct, field

from raftcoord.machine.context import Context
from raftcoord.machine.object_kind import TOO_MANY_OBJECTS, ObjectKind, ObjectView
from raftcoord.machine.outcome import DONE, OK, Result
from raftcoord.machine.session import Session
from raftcoord.machine.wait_queue import Waiter, Waiters, encode_waiters, list_waiters
from raftcoord.objects.barrier.operations import Arrive, Break, Leave, Reset, Status
from raftcoord.protocol.errors import Code

_BROKEN: Result = (int(Code.CLOSED), None)


class Barrier(Struct, eq=False):
    """One barrier. `parties` applies to the current round."""

    name: bytes
    parties: int
    mark: int
    is_broken: bool = False
    waiters: Waiters = field(default_factory=OrderedDict)
    size_bytes: int = 0

    def fields(self) -> list[Any]:
        """Return the snapshot fields."""
        return [self.name, self.parties, self.is_broken, encode_waiters(self.waiters)]


class Barriers(ObjectKind[Barrier]):
    """The table of barriers, and their operation handlers."""

    name = "barrier"
    tag = "barriers"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.on(Arrive, self._arrive)
        self.on(Break, self._break)
        self.on(Leave, self._leave)
        self.on(Reset, self._reset)
        self.on_read(Status, self._status)

    def _open(self, name: bytes, parties: int) -> Barrier | None:
        """Get or create the barrier, ready to modify. Return None if the table is full."""
        return self.get_or_create(name, lambda name, mark: Barrier(name, parties, mark))

    def _arrive(self, session: Session, sequence: int, operation: Arrive) -> Result:
        barrier = self._open(operation.name, operation.parties)
        if barrier is None:
            return TOO_MANY_OBJECTS
        if barrier.is_broken:
            return _BROKEN
        if barrier.parties != operation.parties:
            return int(Code.CONFLICT), [barrier.parties]
        arrived = len(barrier.waiters)
        if arrived + 1 == barrier.parties:
            waiters = list_waiters(barrier.waiters)
            barrier.waiters.clear()
            self.context.serving.wake(waiters, DONE, 0, range(arrived))
            self.drop(operation.name)
            return OK, arrived
        if not operation.wait:
            self._mark_broken(barrier)
            return _BROKEN
        return self.register_wait(barrier.waiters, barrier.name, session, sequence, operation)

    def _break(self, session: Session, sequence: int, operation: Break) -> Result:
        barrier = self._open(operation.name, 1)
        if barrier is None:
            return TOO_MANY_OBJECTS
        was_intact = not barrier.is_broken
        self._mark_broken(barrier)
        return OK, was_intact

    def _leave(self, session: Session, sequence: int, operation: Leave) -> Result:
        # Cancel and break atomically. With a separate `Cancel` and `Break`, other clients could reset the
        # barrier and start a new round in between, and the `Break` would hit that round.
        was_lost = not session.is_duplicate(operation.target)
        result = self.context.cancel(session, sequence, operation.target)
        if was_lost:
            barrier = self._open(operation.name, 1)
            if barrier is not None:
                self._mark_broken(barrier)
        return result

    def _mark_broken(self, barrier: Barrier) -> None:
        """Break a barrier and fail its waiters. The caller has already touched it."""
        barrier.is_broken = True
        self.context.end_waits(barrier.waiters, _BROKEN)

    def _reset(self, session: Session, sequence: int, operation: Reset) -> Result:
        barrier = self.table.get(operation.name)
        if barrier is None:
            return OK, False
        self.context.touch(barrier)
        self._mark_broken(barrier)
        self.drop(operation.name)
        return OK, True

    def _status(self, operation: Status) -> Result:
        barrier = self.table.get(operation.name)
        return OK, [0, False] if barrier is None else [len(barrier.waiters), barrier.is_broken]

    def view(self, name: bytes) -> ObjectView:
        barrier = self.table[name]
        return ObjectView(barrier.size_bytes, wait_queues=(barrier.waiters,))

    def remove_waiter(self, waiter: Waiter) -> None:
        super().remove_waiter(waiter)
        self.table[waiter.name].is_broken = True

    def serve(self, name: bytes) -> None:
        barrier = self.table.get(name)
        if barrier is not None and barrier.is_broken:
            self.context.touch(barrier)
            self._mark_broken(barrier)

    def decode(self, fields: list[Any]) -> Barrier:
        name, parties, is_broken, waiters = fields
        barrier = self.table[name] = Barrier(name, parties, self.context.cow.generation, is_broken)
        self.restore_waiters(barrier.waiters, name, waiters)
        return barrier
