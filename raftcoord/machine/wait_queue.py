"""Wait queues: the blocked calls on one object, in log order."""

from collections import OrderedDict
from collections.abc import Iterable
from typing import Any, ClassVar, Final, Protocol, TypeAlias

from raftcoord.machine.sizes import SLOT_BYTES, size_of
from raftcoord.protocol.fenced import Fenced, Guards
from raftcoord.protocol.operation import Operation

WAITERS_PER_OBJECT_MAX: Final = 100_000
WAIT_QUEUE_LENGTH_MAX: Final = (
    10_000  # applies since cluster version 3, because one command may serve the whole queue
)
BROADCAST_EXEMPT_WAITERS: Final = 100  # per object; these do not count towards the limit below
BROADCAST_WAITERS_MAX: Final = 10_000  # for kinds with `wakes_all_waiters`; see `can_enqueue_broadcast`


class Kind(Protocol):
    """The subset of `ObjectKind` that sessions and waiters depend on."""

    tag: ClassVar[str]
    wakes_all_waiters: ClassVar[bool]

    def remove_waiter(self, waiter: Waiter) -> None: ...

    def serve(self, name: bytes) -> None: ...

    def resume(self, name: bytes) -> None: ...

    def release(self, sessions: Any, holds: Any) -> Iterable[bytes]: ...

    def count_held_objects(self, fence: int) -> int: ...

    def confirm_loan(self, loan: Any) -> None: ...


class Waiter:
    """One registered wait: its operation, its session and the object it waits for.

    It never changes after the command that registers it.

    Attributes:
        started_ms: the cluster time of registration; 0 if that was before cluster version 2.
        encoded: the snapshot form, precomputed so that snapshots of long wait queues are fast.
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
        self.kind = kind
        self.name = name
        self.started_ms = started_ms
        self.session = session
        self.sequence = sequence
        self.operation = operation
        self.encoded = [session, sequence, operation, *([started_ms] if started_ms else ())]
        self.size_bytes = SLOT_BYTES + size_of(self.encoded)

    @property
    def guards(self) -> Guards | None:
        """The conditions of a fenced write, or None."""
        return stored.guards if isinstance(stored := self.encoded[2], Fenced) else None

    def fence(self, fenced: Fenced[Any]) -> None:
        """Store the operation as it was logged, with its guards. This changes `size_bytes`."""
        self.encoded[2] = fenced
        self.size_bytes = SLOT_BYTES + size_of(self.encoded)

    def __repr__(self) -> str:
        return f"<Waiter session={self.session} sequence={self.sequence} {self.operation!r:.80}>"


# An OrderedDict, because finding the first key of a plain dict scans all the deleted entries before it.
Waiters: TypeAlias = "OrderedDict[tuple[int, int], Waiter]"


def list_waiters(waiters: Waiters) -> list[Waiter]:
    """Return all waiters in order. `dict.values` gives the same order here, and is ten times faster."""
    return list(dict.values(waiters))


def encode_waiters(waiters: Waiters) -> list[Any]:
    """Return the snapshot form of a wait queue."""
    return [waiter.encoded for waiter in list_waiters(waiters)]
