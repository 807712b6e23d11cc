"""The operations of a barrier."""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, TypeAlias

from msgspec import Meta

from raftcoord.protocol.operation import (
    HOLDERS_MAX,
    Counter,
    Name,
    Needs,
    Operation,
    ReadOperation,
    WaitOperation,
    WriteOperation,
)

Parties: TypeAlias = Annotated[int, Meta(ge=1, le=HOLDERS_MAX)]


class Arrive(WaitOperation[int], tag=160):
    """Wait until all parties have arrived. Answers with how many arrived before. CLOSED if it is broken.

    CONFLICT with [parties] if other parties wait there, for another number of parties.
    """

    label: ClassVar[str] = "barrier_arrive"
    needs: ClassVar[Needs] = Needs.WRITE
    name: Name
    parties: Parties

    def abandon(self, sequence: int) -> Operation[Any]:
        return Leave(self.name, sequence) if sequence else Break(self.name)


class Break(WriteOperation[bool], tag=161):
    """Break the barrier. Answers whether it was not broken before."""

    label: ClassVar[str] = "barrier_break"
    needs: ClassVar[Needs] = Needs.WRITE
    name: Name


class Reset(WriteOperation[bool], tag=162):
    """Repair and empty the barrier; waits end with CLOSED. Answers whether anything changed."""

    label: ClassVar[str] = "barrier_reset"
    needs: ClassVar[Needs] = Needs.WRITE
    name: Name


class Status(ReadOperation[tuple[int, bool]], tag=163):
    """Return [parties that wait, whether it is broken]."""

    label: ClassVar[str] = "barrier_status"
    needs: ClassVar[Needs] = Needs.READ
    name: Name


class Leave(WriteOperation[list[Any]], tag=164):
    """End the `Arrive` under this sequence, and answer, as `Cancel` does.

    Unless the `Arrive` was answered before, that breaks the barrier, even if the log never had it.
    """

    label: ClassVar[str] = "barrier_leave"
    needs: ClassVar[Needs] = Needs.WRITE  # it breaks the barrier, even if the caller never arrived
    gives_back: ClassVar[bool] = True
    name: Name
    target: Counter
