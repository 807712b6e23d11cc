"""What a kind of object is: a table of objects by name, operations on them, and their life in snapshots.

A new kind is a folder in `raftcoord/objects/`, with a subclass of `ObjectKind` in its `state.py`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain, islice
from typing import Any, ClassVar, Final, Generic, NamedTuple, TypeAlias, TypeVar, overload

from raftcoord.machine.context import TOO_MANY_BROADCAST_WAITERS, TOO_MANY_WAITERS, Context
from raftcoord.machine.outcome import WAITING, Result
from raftcoord.machine.session import Loan, Session
from raftcoord.machine.sizes import FIXED_SIZE_TYPES, OBJECT_BYTES, size_of
from raftcoord.machine.snapshot import SnapshotObject
from raftcoord.machine.table import Table
from raftcoord.machine.wait_queue import Waiter, Waiters
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation, ReadOperation, ReadOrWaitOperation
from raftcoord.protocol.requests import operation_converter

OBJECTS_PER_KIND_MAX: Final = 10_000_000
HOLDERS_SHOWN_MAX: Final = 10  # in a list of names; as many of those who wait
TOO_MANY_OBJECTS: Final[Result] = (int(Code.LIMIT), "too many objects of this kind")

_Object = TypeVar("_Object", bound=SnapshotObject)
_O = TypeVar("_O", bound=Operation[Any])
_R = TypeVar("_R", bound=ReadOperation[Any])
_W = TypeVar("_W", bound=ReadOrWaitOperation[Any])

Handler: TypeAlias = Callable[[Session, int, Any], Result]  # session, sequence, operation
Query: TypeAlias = "Callable[[Any], Result | None]"  # operation


class ObjectView(NamedTuple):
    """What a list of names says of an object.

    Attributes:
        revision: the number that it was given last; 0 if it has none.
        holders: the sessions that hold it, or some of them.
        lines: the calls that wait for it.
        value: of a variable.
        length: how many items or messages it has; None if it has none by its kind.
        dead_letters: the queue that gets what this one cannot deliver.
    """

    size_bytes: int
    revision: int = 0
    holders: Sequence[int] = ()
    wait_queues: Sequence[Mapping[Any, Waiter]] = ()
    value: bytes | None = None
    length: int | None = None
    dead_letters: bytes | None = None

    @property
    def oldest_wait_start_ms(self) -> int | None:
        """When the first of these waits began, as far as that is known."""
        first = (next(iter(wait_queue.values())).started_ms for wait_queue in self.wait_queues if wait_queue)
        return min((started_ms for started_ms in first if started_ms), default=None)

    @property
    def waiters(self) -> list[int]:
        """The sessions whose calls wait longest, in line."""
        first = islice(
            chain.from_iterable(wait_queue.values() for wait_queue in self.wait_queues), HOLDERS_SHOWN_MAX
        )
        return list(dict.fromkeys(waiter.session for waiter in first))


class ObjectKind(ABC, Generic[_Object]):
    """All objects of one kind. The constructor binds operations to methods: `on`, `on_read`, `on_follower_read`.

    Objects enter and leave the table by `add` and `drop`. If the fields of one have more or fewer bytes or
    places in lists afterwards, its kind counts that with `Context.grow`. (Waits are counted already.)

    Attributes:
        tag: names the kind in snapshots and counts.
        has_objects: whether there can be such objects; else it has only operations.
        answers_whole_lines: whether a change in a transaction may answer all that wait for an object.
    """

    tag: ClassVar[str]
    has_objects: ClassVar[bool] = True
    wakes_all_waiters: ClassVar[bool] = False

    def __init__(self, context: Context) -> None:
        self.context = context
        context.kinds[self.tag] = self
        self.table: Table[_Object] = Table()
        self.handlers: dict[type[Operation[Any]], Handler] = {}
        self.leader_handlers: dict[type[Operation[Any]], Callable[[Any], Result]] = {}
        self.queries: dict[type[Operation[Any]], Query] = {}
        self.follower_queries: dict[type[Operation[Any]], Query] = {}

    def __repr__(self) -> str:
        return f"<{type(self).__name__} objects={len(self.table)}>"

    def on(self, operation: type[_O], handler: Callable[[Session, int, _O], Result]) -> None:
        """Bind the method that applies an operation from the log."""
        self.handlers[operation] = handler

    def on_leader(self, operation: type[_O], handler: Callable[[_O], Result]) -> None:
        """Bind the method that applies an operation which only the leader may log."""
        self.leader_handlers[operation] = handler

    @overload
    def on_read(self, operation: type[_R], query: Callable[[_R], Result]) -> None: ...

    @overload
    def on_read(self, operation: type[_W], query: Callable[[_W], Result | None]) -> None: ...

    def on_read(self, operation: type[Operation[Any]], query: Query) -> None:
        """Bind the method that answers an operation from the state; None if only a wait in the log can."""
        self.queries[operation] = query

    def on_follower_read(self, operation: type[_O], query: Callable[[_O], Result | None]) -> None:
        """Bind the method that answers an operation on any replica, from a state that may lag behind.

        It returns None while there is no answer yet, and `BEHIND` while the state is older than the question.
        The state puts the names of objects for which that may have changed into `Applied.changed`.
        """
        self.follower_queries[operation] = query

    # The table.

    def add(self, name: bytes, item: _Object) -> _Object:
        """Put a new object into the table, and return it; it has nothing but its name and numbers yet."""
        self.table[name] = item
        self.context.grow(item, OBJECT_BYTES + len(name))
        return item

    def get_or_create(self, name: bytes, factory: Callable[[bytes, int], _Object]) -> _Object | None:
        """Return an object, ready to be changed; None if there is none and the table is full.

        Args:
            make: makes a new one of its name and its mark.
        """
        item = self.table.get(name)
        if item is not None:
            self.context.touch(item)
        elif not self.is_full:
            item = self.add(name, factory(name, self.context.cow.generation))
        return item

    def drop(self, name: bytes) -> None:
        """Remove an object from the table."""
        self.context.store_bytes -= self.table.pop(name).size_bytes

    @property
    def is_full(self) -> bool:
        """Whether no further object can be made."""
        return not self.has_room_for(1)

    def has_room_for(self, count: int) -> bool:
        """Whether `count` further objects can be made."""
        return len(self.table) + count <= OBJECTS_PER_KIND_MAX

    def view(self, name: bytes) -> ObjectView | None:
        """Return what a list of names says of an object; None if calls wait for it, and it does not exist."""
        return ObjectView(self.table[name].size_bytes)

    def precheck(self, session: Session, change: Any, earlier: Sequence[Any]) -> Result | None:
        """Return what would refuse this change; None if nothing would. Changes nothing.

        For the changes that a transaction may have. It counts new objects itself.

        Args:
            earlier: the changes of this object that are made before it.
        """
        return None

    # Waiting.

    def register_wait(
        self, waiters: Waiters, name: bytes, session: Session, sequence: int, operation: Operation[Any]
    ) -> Result:
        """Put an operation at the end of the line, or refuse it if the line is full."""
        if not self.context.can_enqueue(waiters):
            return TOO_MANY_WAITERS
        if self.wakes_all_waiters and not self.context.can_enqueue_broadcast(waiters, session):
            return TOO_MANY_BROADCAST_WAITERS
        started_ms = self.context.wait_start_ms
        self.context.enqueue_waiter(waiters, Waiter(self, name, session.id, sequence, operation, started_ms))
        return WAITING

    def wait_for(
        self, factory: Callable[[bytes, int], _Object], session: Session, sequence: int, operation: Any
    ) -> Result:
        """Put an operation into the line of its object, which `make` makes if there is none."""
        item: Any = self.get_or_create(operation.name, factory)
        if item is None:
            return TOO_MANY_OBJECTS
        return self.register_wait(item.waiters, item.name, session, sequence, operation)

    def end_waits(self, waiters: Waiters, result: Result) -> None:
        """Answer all operations in a line."""
        code, payload = result
        size_bytes = 0 if type(payload) in FIXED_SIZE_TYPES else size_of(payload)
        for waiter in list(waiters.values()):
            self.context.complete_wait(waiters, waiter, code, payload, size_bytes)

    def remove_waiter(self, waiter: Waiter) -> None:
        """Remove a wait from its object's line, without serving the waits behind it."""
        item: Any = self.table[waiter.name]
        self.context.touch(item)
        self.context.dequeue_waiter(item.waiters, waiter)

    @abstractmethod
    def serve(self, name: bytes) -> None:
        """Serve all waits that can be served now, and drop the object if it is empty."""

    # Grants, loans and deadlines.

    def release(self, sessions: Sequence[Session], holds: Sequence[tuple[int, bytes]]) -> Iterable[bytes]:
        """Release holds of ended sessions; return the names of the objects to serve.

        Args:
            sessions: those that end just now, whose loans end, too.
            holds: fence and name of each, in the order of the fences.
        """
        return ()

    def count_held_objects(self, fence: int) -> int:
        """Return how many objects a session holds under this fence."""
        return 1

    def expire(self, name: bytes) -> None:
        """The deadline of this object has come: change it, and serve its waits."""
        raise AssertionError(f"{self.tag} have no deadlines")

    def confirm_loan(self, loan: Loan) -> None:
        """The client has confirmed an answer with a loan: the items do not return."""
        raise AssertionError(f"{self.tag} lend nothing")

    def return_items(self, session: Session, sequence: int) -> int:
        """Take back the items that the answer under this sequence lent; return how many."""
        return 0

    # Snapshots and backups.

    def advance_counters(self, number: int) -> None:
        """Go on above `number` wherever objects count by themselves; see `Machine.reset_for_restore`.

        Raises:
            ValueError: an object has counted further.
        """

    def snapshot_objects(self) -> list[SnapshotObject]:
        """Return the objects of this kind for a snapshot, in an order that only the log determines."""
        return list(self.table.values())

    def load(self, stored: Iterable[list[Any]]) -> None:
        """Put objects with these fields into the table, and count their bytes; sessions are there already."""
        self.context.load(self.decode, stored)

    @abstractmethod
    def decode(self, fields: list[Any]) -> SnapshotObject:
        """Put an object with these fields into the table, and return it; `load` counts its bytes."""

    def on_restored(self) -> None:
        """The whole state was restored from a snapshot."""

    def decode_loan(self, fields: list[Any]) -> Loan:
        """Return the loan with these fields."""
        raise ValueError(f"{self.tag} lend nothing")

    def decode_operation(self, plain: Any) -> Operation[Any]:
        """Return an operation of this kind that was stored with its wait."""
        return operation_converter(frozenset(self.handlers))(plain)

    def restore_waiters(self, waiters: Waiters, name: bytes, encoded: list[Any]) -> None:
        """Register waits anew, in order."""
        for session, sequence, operation, *started_ms in encoded:
            waiter = Waiter(self, name, session, sequence, self.decode_operation(operation), *started_ms)
            self.context.enqueue_waiter(waiters, waiter)
