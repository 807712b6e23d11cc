"""The operations of a latch.

Each operation names the count at which the latch begins. CONFLICT with [count] if it began at another one.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Final, TypeAlias

from msgspec import Meta

from raftcoord.protocol.operation import (
    Name,
    Needs,
    ReadOperation,
    ReadOrWaitOperation,
    Stores,
    WriteOperation,
)

COUNT_MAX: Final = 2**31

Count: TypeAlias = Annotated[int, Meta(ge=1, le=COUNT_MAX)]


class CountDown(WriteOperation[int], tag=144):
    """Subtract from the count, which ends at 0. Answers with the new count."""

    label: ClassVar[str] = "latch_count_down"
    needs: ClassVar[Needs] = Needs.WRITE
    stores: ClassVar[Stores] = Stores.LITTLE
    name: Name
    begins_at: Count
    by: Count


class Wait(ReadOrWaitOperation[None], tag=145):
    """Answer once the count is 0. UNSET if it is not and the call does not wait."""

    label: ClassVar[str] = "latch_wait"
    needs: ClassVar[Needs] = Needs.WRITE  # it may set the count at which the latch begins
    name: Name
    begins_at: Count


class Left(ReadOperation[int], tag=146):
    """Return the count."""

    label: ClassVar[str] = "latch_left"
    needs: ClassVar[Needs] = Needs.READ
    name: Name
    begins_at: Count


class Delete(WriteOperation[bool], tag=147):
    """Remove the latch; waits end with CLOSED. Answers whether it existed."""

    label: ClassVar[str] = "latch_delete"
    needs: ClassVar[Needs] = Needs.WRITE
    name: Name
