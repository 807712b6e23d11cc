"""`unused_ttl` for topics, semaphores, events and latches: deletes an object that has been idle that long.

Queues keep their idle timer among their options, which is a released snapshot format.

Invariants:
  1. An object's timer runs exactly while it has a TTL and is not in use. Expiry therefore never ends a lease
     or a wait.
  2. Every successful write restarts the timer. Only a write that carries a TTL changes the TTL.
  3. An object without a TTL has the same snapshot fields as before cluster version 6.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, Protocol, TypeVar

from raftcoord.machine.context import Context, NamedObject
from raftcoord.machine.object_kind import ObjectKind
from raftcoord.machine.outcome import Result
from raftcoord.machine.session import Session
from raftcoord.machine.snapshot import SnapshotObject
from raftcoord.machine.wait_queue import Waiters
from raftcoord.protocol.operation import SEQUENCE_MAX, Operation


class IdleTimer(NamedTuple):
    """An object's TTL, and the cluster time at which it expires; 0 while the object is in use."""

    ttl_ms: int
    deadline_ms: int


class _Timed(NamedObject, Protocol):
    """An object whose snapshot fields end with a list or a map, and then its timer's two numbers, if any."""

    idle_timer: IdleTimer | None
    waiters: Waiters


class _Timers(NamedTuple):
    """Stands for a kind in `Deadlines`, so that an object can have another deadline besides its timer."""

    tag: str
    table: Mapping[bytes, Any]
    delete: Callable[[bytes], None]

    def expire(self, name: bytes) -> None:
        self.delete(name)


_Object = TypeVar("_Object", bound=_Timed)


class KindWithUnusedTtl(ObjectKind[_Object]):
    """A kind whose objects can have an `unused_ttl`.

    A subclass calls `mark_used` after each write, and `update_timer` when a lease or a wait has ended.
    """

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._timers = _Timers(f"unused {self.tag}", self.table, self.delete)

    def is_in_use(self, item: _Object) -> bool:
        """Whether a client holds the object or waits for it."""
        return bool(item.waiters)

    def delete(self, name: bytes) -> None:
        """Delete an object that exists."""
        self.context.touch(self.table[name])
        self.drop(name)

    def mark_used(self, item: _Object, write: Operation[Any]) -> None:
        """Restart an object's timer, with the TTL of `write` if it carries one. A TTL of 0 removes it."""
        ttl_ms = getattr(write, "unused_ttl_ms", None)
        if ttl_ms is not None:
            self._restart(item, ttl_ms)
        elif item.idle_timer:
            self._restart(item, item.idle_timer.ttl_ms)

    def update_timer(self, item: _Object) -> None:
        """Start the timer if the object has become idle, or stop it if the object is in use again."""
        if item.idle_timer and bool(item.idle_timer.deadline_ms) == self.is_in_use(item):
            self._restart(item, item.idle_timer.ttl_ms)

    def _restart(self, item: _Object, ttl_ms: int) -> None:
        self.context.touch(item)
        deadline_ms = 0 if self.is_in_use(item) else self.context.now_ms + ttl_ms
        self._set_timer(item, IdleTimer(ttl_ms, deadline_ms) if ttl_ms else None)

    def _set_timer(self, item: _Object, timer: IdleTimer | None) -> None:
        item.idle_timer = timer
        if timer and timer.deadline_ms:  # it comes after all other deadlines of the same millisecond
            self.context.deadlines.set(self._timers, item.name, timer.deadline_ms, SEQUENCE_MAX)
        else:
            self.context.deadlines.clear(self._timers, item.name)

    def register_wait(
        self, waiters: Waiters, name: bytes, session: Session, sequence: int, operation: Operation[Any]
    ) -> Result:
        result = super().register_wait(waiters, name, session, sequence, operation)
        self.update_timer(self.table[name])
        return result

    def drop(self, name: bytes) -> None:
        if self.table[name].idle_timer:
            self.context.deadlines.clear(self._timers, name)
        super().drop(name)

    def decode_stored(self, fields: list[Any]) -> SnapshotObject:
        if type(fields[-1]) is not int:
            return self.decode(fields)
        item: Any = self.decode(fields[:-2])
        self._set_timer(item, IdleTimer(*fields[-2:]))
        return self.table[item.name]
