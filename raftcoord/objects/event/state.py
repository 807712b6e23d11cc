"""Replicated state of events.

Invariants:
  1. A set event has no waiters.
  2. An event is in the table while it is set or has waiters.
"""

from collections import OrderedDict
from typing import Any

from msgspec import Struct, field

from raftcoord.machine.context import Context
from raftcoord.machine.object_kind import TOO_MANY_OBJECTS, ObjectView
from raftcoord.machine.outcome import DONE, OK, Result
from raftcoord.machine.session import Session
from raftcoord.machine.unused_ttl import IdleTimer, KindWithUnusedTtl
from raftcoord.machine.wait_queue import Waiters, encode_waiters
from raftcoord.objects.event.operations import Clear, IsSet, Set, SetTimed, Wait
from raftcoord.protocol.errors import Code

_UNSET: Result = (int(Code.UNSET), None)


class Event(Struct, eq=False):
    """One event and its waiters."""

    name: bytes
    mark: int
    is_set: bool = False
    waiters: Waiters = field(default_factory=OrderedDict)
    size_bytes: int = 0
    idle_timer: IdleTimer | None = None

    def fields(self) -> list[Any]:
        """Return the snapshot fields."""
        return [self.name, self.is_set, encode_waiters(self.waiters), *(self.idle_timer or ())]


class Events(KindWithUnusedTtl[Event]):
    """The table of events, and their operation handlers."""

    name = "event"
    tag = "events"
    wakes_all_waiters = True

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.on(Set, self._set)
        self.on(SetTimed, self._set)
        self.on(Clear, self._clear)
        self.on(Wait, self._wait)
        self.on_read(Wait, self._query_wait)
        self.on_read(IsSet, self._is_set)

    def _set(self, session: Session, sequence: int, operation: Set) -> Result:
        event = self.get_or_create(operation.name, Event)
        if event is None:
            return TOO_MANY_OBJECTS
        was_clear = not event.is_set
        event.is_set = True
        if was_clear:
            self.context.charges[event.name] += self.charged_bytes(event)
        self.context.end_waits(event.waiters, DONE)
        self.mark_used(event, operation)
        return OK, was_clear

    def _clear(self, session: Session, sequence: int, operation: Clear) -> Result:
        event = self.table.get(operation.name)
        if event is None or not event.is_set:
            return OK, False
        self.delete(operation.name)
        return OK, True

    def _wait(self, session: Session, sequence: int, operation: Wait) -> Result:
        return self._query_wait(operation) or self.wait_for(Event, session, sequence, operation)

    def _query_wait(self, operation: Wait) -> Result | None:
        event = self.table.get(operation.name)
        if event is not None and event.is_set:
            return DONE
        return None if operation.wait else _UNSET

    def _is_set(self, operation: IsSet) -> Result:
        event = self.table.get(operation.name)
        return OK, event is not None and event.is_set

    def charged_bytes(self, item: Event) -> int:
        return item.size_bytes if item.is_set else 0

    def view(self, name: bytes) -> ObjectView | None:
        event = self.table[name]
        return ObjectView(event.size_bytes) if event.is_set else None

    def serve(self, name: bytes) -> None:
        event = self.table.get(name)
        if event is not None and not event.is_set and not event.waiters:
            self.drop(name)

    def decode(self, fields: list[Any]) -> Event:
        name, is_set, waiters = fields
        event = self.table[name] = Event(name, self.context.cow.generation, is_set)
        self.restore_waiters(event.waiters, name, waiters)
        return event
