"""Waiters: the registered waits of one object, in the order in which the log saw them."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Any, ClassVar, Final, Protocol, TypeAlias

from raftcoord.machine.sizes import SLOT_BYTES, size_of
from raftcoord.protocol.operation import Operation

WAITERS_PER_OBJECT_MAX: Final = 100_000
WAIT_QUEUE_LENGTH_MAX: Final = (
    10_000  # so many wait at most since version 3: one command may serve all of them
)
BROADCAST_EXEMPT_WAITERS: Final = 100  # waits of each object that do not count as a crowd
BROADCAST_WAITERS_MAX: Final = 10_000  # waits behind those, at all objects whose changes answer a whole line


class Kind(Protocol):
    """What sessions and waits need of the kind of an object: see `ObjectKind`."""

    tag: ClassVar[str]
    wakes_all_waiters: ClassVar[bool]

    def remove_waiter(self, waiter: Waiter) -> None: ...

    def serve(self, name: bytes) -> None: ...

    def release(self, sessions: Any, holds: Any) -> Iterable[bytes]: ...

    def count_held_objects(self, fence: int) -> int: ...

    def confirm_loan(self, loan: Any) -> None: ...


class Waiter:
    """One registered wait: its operation, its session, and the object at which it waits. It never changes.

    Attributes:
        began_ms: when it was registered; 0 if that was before version 2 of the cluster.
        stored: the wait as plain values. To make these in a snapshot would take long if many wait.
    """

    __slots__ = ("encoded", "kind", "name", "operation", "sequence", "session", "size_bytes", "started_ms")

    def __init__(
        self,
        kind: Kind,
        name: bytes,
        session: int,
        sequence: int,
        operation: Operation[Any],
        started_ms: int = 0,
    ) -> None:
        self.kind, self.name, self.started_ms = kind, name, started_ms
        self.session, self.sequence, self.operation = session, sequence, operation
        self.encoded = [session, sequence, operation, *([started_ms] if started_ms else ())]
        self.size_bytes = SLOT_BYTES + size_of(self.encoded)

    def __repr__(self) -> str:
        return f"<Waiter session={self.session} sequence={self.sequence} {self.operation!r:.80}>"


# An OrderedDict, not a dict: finding the first key of a dict passes over all keys deleted before it.
Waiters: TypeAlias = "OrderedDict[tuple[int, int], Waiter]"


def list_waiters(waiters: Waiters) -> list[Waiter]:
    """Return a whole line. As a dict it has the same order, and a long line takes a tenth of the time."""
    return list(dict.values(waiters))


def encode_waiters(waiters: Waiters) -> list[Any]:
    """Return waiters as plain values, in order."""
    return [waiter.encoded for waiter in list_waiters(waiters)]
