"""The operations of locks.

One table serves `Lock`, `RLock`, `RWLock` and `MultiLock`, so that they exclude each other if they have the
same name. They are not re-entrant here: a session that asks again waits like any other.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Final, TypeAlias

from msgspec import Meta

from raftcoord.protocol.operation import Counter, Name, Needs, ReadOperation, WaitOperation, WriteOperation

NAMES_MAX: Final = 1000  # of one request

Grant: TypeAlias = tuple[int, list[bytes]]  # fence, names


class Acquire(WaitOperation[Grant], tag=48):
    """Acquire `count` of these locks together, exclusively or shared. Answers with [fence, names]. HELD.

    It gets the first ones in the list that no holder excludes, and for which no earlier request waits.
    """

    label: ClassVar[str] = "lock_acquire"
    needs: ClassVar[Needs] = Needs.WRITE
    grants: ClassVar[bool] = True
    names: Annotated[list[Name], Meta(min_length=1, max_length=NAMES_MAX)]
    count: Annotated[int, Meta(ge=1, le=NAMES_MAX)] = 1
    shared: bool = False

    def __post_init__(self) -> None:
        length = len(self.names)
        if length > 1 and len(set(self.names)) != length:
            raise ValueError("a name occurs twice")
        if self.count > length:
            raise ValueError("count is larger than the number of names")

    def undo(self, sequence: int, result: Grant) -> Release:
        return Release(result[0])


class Release(WriteOperation[None], tag=49):
    """Release all locks that were granted under a fence. NOT_HOLDER."""

    label: ClassVar[str] = "lock_release"
    needs: ClassVar[Needs] = Needs.OWN_SESSION
    gives_back: ClassVar[bool] = True
    fence: Counter


class Status(ReadOperation[tuple[bool, list[tuple[int, int]], int] | None], tag=50):
    """Return [shared, [[session, fence] of each holder], requests that wait], or None if nobody holds it."""

    label: ClassVar[str] = "lock_status"
    needs: ClassVar[Needs] = Needs.READ
    name: Name


class Waiters(ReadOperation[list[int]], tag=51):
    """Return the sessions whose requests wait for a lock, in line."""

    label: ClassVar[str] = "lock_waiters"
    needs: ClassVar[Needs] = Needs.READ
    name: Name
