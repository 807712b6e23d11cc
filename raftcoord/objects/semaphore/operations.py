"""The operations of a semaphore."""

from __future__ import annotations

from typing import Annotated, ClassVar, TypeAlias

from msgspec import Meta

from raftcoord.protocol.operation import (
    HOLDERS_MAX,
    Counter,
    Name,
    Needs,
    ReadOperation,
    WaitOperation,
    WriteOperation,
)

MaxLeases: TypeAlias = Annotated[int, Meta(ge=1, le=HOLDERS_MAX)]


class Acquire(WaitOperation[int], tag=80):
    """Acquire a lease. Answers with its fence. HELD. CONFLICT with [max_leases] if that is another number."""

    label: ClassVar[str] = "semaphore_acquire"
    needs: ClassVar[Needs] = Needs.WRITE
    grants: ClassVar[bool] = True
    name: Name
    max_leases: MaxLeases
    stays: bool = True  # in the store without leases and waits; False for names that a client made up

    def undo(self, sequence: int, result: int) -> Release:
        return Release(self.name, result)


class Release(WriteOperation[None], tag=81):
    """Release a lease. NOT_HOLDER."""

    label: ClassVar[str] = "semaphore_release"
    needs: ClassVar[Needs] = Needs.OWN_SESSION
    gives_back: ClassVar[bool] = True
    name: Name
    fence: Counter


class Status(ReadOperation[tuple[int, int, int] | None], tag=82):
    """Return [max_leases, leases that are held, calls that wait], or None if there is no such semaphore."""

    label: ClassVar[str] = "semaphore_status"
    needs: ClassVar[Needs] = Needs.READ
    name: Name


class Close(WriteOperation[bool], tag=83):
    """Remove the semaphore; waits end with CLOSED, and leases become invalid. Answers whether it existed."""

    label: ClassVar[str] = "semaphore_close"
    needs: ClassVar[Needs] = Needs.WRITE
    name: Name
