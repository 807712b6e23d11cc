"""Lock operations.

`Lock`, `RLock`, `RWLock` and `MultiLock` share one table, so they exclude each other by name. Locks are not
reentrant at this level: a session that requests a lock again waits like any other.
"""

from typing import Annotated, ClassVar, Final, TypeAlias

from msgspec import Meta

from raftcoord.protocol.operation import (
    Counter,
    Name,
    Needs,
    ReadOperation,
    Stores,
    WaitOperation,
    WriteOperation,
)

NAMES_MAX: Final = 1000  # per request

Grant: TypeAlias = tuple[int, list[bytes]]  # fencing token, names


class Acquire(WaitOperation[Grant], tag=48):
    """Atomically acquire `count` of the named locks, exclusive or shared. Returns [fencing token, names].

    The first locks in the list with no conflicting holder and no earlier waiter are chosen. A non-blocking
    call fails with HELD.
    """

    label: ClassVar[str] = "lock_acquire"
    needs: ClassVar[Needs] = Needs.WRITE
    grants: ClassVar[bool] = True
    deferrable_since: ClassVar[int] = 7
    acquires_lock: ClassVar[bool] = True
    names: Annotated[list[Name], Meta(min_length=1, max_length=NAMES_MAX)]
    count: Annotated[int, Meta(ge=1, le=NAMES_MAX)] = 1
    shared: bool = False

    def __post_init__(self) -> None:
        length = len(self.names)
        if length > 1 and len(set(self.names)) != length:
            raise ValueError("names must not contain duplicates")
        if self.count > length:
            raise ValueError("count is larger than the number of names")

    def additions(self) -> list[tuple[bytes, Stores]]:
        return [(name, self.stores) for name in self.names]

    def undo(self, sequence: int, result: Grant) -> Release:
        return Release(result[0])


class Release(WriteOperation[None], tag=49):
    """Release all locks granted under a fencing token. Fails with NOT_HOLDER if the session lacks them."""

    label: ClassVar[str] = "lock_release"
    needs: ClassVar[Needs] = Needs.OWN_SESSION
    gives_back: ClassVar[bool] = True
    fence: Counter


class Status(ReadOperation[tuple[bool, list[tuple[int, int]], int] | None], tag=50):
    """Return [shared, [[session, fencing token], …], waiter count], or None if the lock is not held."""

    label: ClassVar[str] = "lock_status"
    needs: ClassVar[Needs] = Needs.READ
    name: Name


class Waiters(ReadOperation[list[int]], tag=51):
    """Return the session of each waiting request, in queue order."""

    label: ClassVar[str] = "lock_waiters"
    needs: ClassVar[Needs] = Needs.READ
    name: Name
