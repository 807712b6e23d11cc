"""Countdown latch operations.

`begins_at` is the latch's initial count. An operation fails with CONFLICT and [initial count] if it differs.
"""

from typing import Annotated, ClassVar, Final, TypeAlias

from msgspec import Meta

from raftcoord.protocol.operation import (
    Duration,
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
    """Decrease the count, stopping at 0. Returns the new count."""

    label: ClassVar[str] = "latch_count_down"
    needs: ClassVar[Needs] = Needs.WRITE
    stores: ClassVar[Stores] = Stores.LITTLE
    name: Name
    begins_at: Count
    by: Count


class CountDownTimed(CountDown, tag=148):
    """Like `latch_count_down`, and also set the idle time after which the latch is deleted; 0 for never."""

    since: ClassVar[int] = 6
    unused_ttl_ms: Duration


class Wait(ReadOrWaitOperation[None], tag=145):
    """Wait until the count is 0. A non-blocking call fails with UNSET."""

    label: ClassVar[str] = "latch_wait"
    needs: ClassVar[Needs] = Needs.WRITE  # may create the latch, which fixes its initial count
    name: Name
    begins_at: Count


class Left(ReadOperation[int], tag=146):
    """Return the current count."""

    label: ClassVar[str] = "latch_left"
    needs: ClassVar[Needs] = Needs.READ
    name: Name
    begins_at: Count


class Delete(WriteOperation[bool], tag=147):
    """Delete the latch. Waits fail with CLOSED. Returns whether it existed."""

    label: ClassVar[str] = "latch_delete"
    needs: ClassVar[Needs] = Needs.WRITE
    name: Name
