"""Replicated state of semaphores: a bounded number of leases, and a FIFO wait queue.

Invariants:
  1. There are never more than `max_leases` leases. The first acquire sets that number.
  2. No call waits while a lease is free.
  3. A semaphore is in the table from its first acquire until it is closed. Unless it is persistent (`stays`
     on the wire), it is also dropped with its last lease and waiter. A later semaphore with the same name has
     separate leases.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any, Final

from msgspec import Struct, field

from raftcoord.machine.context import TOO_MANY_HOLDS, Context
from raftcoord.machine.object_kind import HOLDERS_SHOWN_MAX, TOO_MANY_OBJECTS, ObjectView
from raftcoord.machine.outcome import DONE, HELD, NOT_HOLDER, OK, Result
from raftcoord.machine.session import Session
from raftcoord.machine.sizes import SLOT_BYTES
from raftcoord.machine.unused_ttl import IdleTimer, KindWithUnusedTtl
from raftcoord.machine.wait_queue import Waiters, encode_waiters
from raftcoord.objects.semaphore.operations import Acquire, AcquireTimed, Close, Release, Status
from raftcoord.protocol.errors import Code

_LEASE_BYTES: Final = 2 * SLOT_BYTES  # a fencing token and a session id


class Semaphore(Struct, eq=False):
    """One semaphore, with its leases and waiters."""

    name: bytes
    max_leases: int
    is_persistent: bool
    mark: int
    leases: dict[int, int] = {}  # fencing token -> session id, in grant order
    waiters: Waiters = field(default_factory=OrderedDict)
    size_bytes: int = 0
    idle_timer: IdleTimer | None = None

    def fields(self) -> list[Any]:
        """Return the snapshot fields."""
        return [
            self.name,
            self.max_leases,
            self.is_persistent,
            list(self.leases),
            list(self.leases.values()),
            encode_waiters(self.waiters),
            *(self.idle_timer or ()),
        ]


class Semaphores(KindWithUnusedTtl[Semaphore]):
    """The table of semaphores, and their operation handlers."""

    name = "semaphore"
    tag = "semaphores"
    overhead_bytes = 384

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.on(Acquire, self._acquire)
        self.on(AcquireTimed, self._acquire)
        self.on(Release, self._release)
        self.on(Close, self._close)
        self.on_read(Status, self._status)

    def is_held(self, operation: Acquire) -> bool:
        semaphore = self.table.get(operation.name)
        return semaphore is not None and len(semaphore.leases) >= semaphore.max_leases

    def _acquire(self, session: Session, sequence: int, operation: Acquire) -> Result:
        name, max_leases = operation.name, operation.max_leases
        semaphore = self.table.get(name)
        if semaphore is not None and semaphore.max_leases != max_leases:
            return int(Code.CONFLICT), [semaphore.max_leases]
        if not self.context.can_hold(session):
            return TOO_MANY_HOLDS
        if semaphore is None:
            if self.is_full:
                return TOO_MANY_OBJECTS
            mark = self.context.cow.generation
            semaphore = self.add(name, Semaphore(name, max_leases, operation.stays, mark))
        elif len(semaphore.leases) >= max_leases:
            if not operation.wait:
                return HELD
            self.context.touch(semaphore)
            return self.register_wait(semaphore.waiters, name, session, sequence, operation)
        self.context.touch(semaphore)
        fence = self._grant(semaphore, session)
        self.mark_used(semaphore, operation)
        return OK, fence

    def _grant(self, semaphore: Semaphore, session: Session) -> int:
        fence = self.context.add_hold(session, self, semaphore.name)
        semaphore.leases[fence] = session.id
        self.context.grow(semaphore, _LEASE_BYTES)
        return fence

    def _release(self, session: Session, sequence: int, operation: Release) -> Result:
        name, fence = operation.name, operation.fence
        if session.holds.get(fence) != (self, name):
            return NOT_HOLDER
        del session.holds[fence]
        self._end_lease(self.table[name], fence)
        self.serve(name)
        return DONE

    def _end_lease(self, semaphore: Semaphore, fence: int) -> None:
        self.context.touch(semaphore)
        del semaphore.leases[fence]
        self.context.grow(semaphore, -_LEASE_BYTES)

    def _status(self, operation: Status) -> Result:
        semaphore = self.table.get(operation.name)
        if semaphore is None:
            return OK, None
        return OK, [semaphore.max_leases, len(semaphore.leases), len(semaphore.waiters)]

    def _close(self, session: Session, sequence: int, operation: Close) -> Result:
        semaphore = self.table.get(operation.name)
        if semaphore is None:
            return OK, False
        self.delete(operation.name)
        for fence, holder in semaphore.leases.items():
            self.context.remove_hold(holder, fence)
        self.context.end_waits(semaphore.waiters, (int(Code.CLOSED), None))
        return OK, True

    def view(self, name: bytes) -> ObjectView:
        semaphore = self.table[name]
        holders = dict.fromkeys(islice(semaphore.leases.values(), HOLDERS_SHOWN_MAX))
        newest = next(reversed(semaphore.leases), 0)
        return ObjectView(semaphore.size_bytes, newest, list(holders), (semaphore.waiters,))

    def serve(self, name: bytes) -> None:
        semaphore = self.table.get(name)
        if semaphore is None:
            return
        while semaphore.waiters and len(semaphore.leases) < semaphore.max_leases:
            waiter = next(iter(semaphore.waiters.values()))
            fence = self._grant(semaphore, self.context.sessions[waiter.session])
            self.context.complete_wait(semaphore.waiters, waiter, OK, fence)
            self.mark_used(semaphore, waiter.operation)
        if not (semaphore.is_persistent or semaphore.leases or semaphore.waiters):
            self.drop(name)
        else:
            self.update_timer(semaphore)

    def is_in_use(self, item: Semaphore) -> bool:
        return bool(item.leases or item.waiters)

    def release(self, sessions: Sequence[Session], holds: Sequence[tuple[int, bytes]]) -> Iterable[bytes]:
        for fence, name in holds:
            self._end_lease(self.table[name], fence)
        return [name for _, name in holds]

    def decode(self, fields: list[Any]) -> Semaphore:
        name, max_leases, is_persistent, fences, holders, waiters = fields
        semaphore = self.table[name] = Semaphore(name, max_leases, is_persistent, self.context.cow.generation)
        self.context.overhead_bytes += self.overhead_bytes
        for fence, holder in zip(fences, holders, strict=True):
            semaphore.leases[fence] = holder
            self.context.restore_hold(holder, fence, self, name)
        self.restore_waiters(semaphore.waiters, name, waiters)
        return semaphore
