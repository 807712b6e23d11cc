"""Event operations."""

from typing import ClassVar

from raftcoord.protocol.operation import (
    Duration,
    Name,
    Needs,
    ReadOperation,
    ReadOrWaitOperation,
    Stores,
    WriteOperation,
)


class Set(WriteOperation[bool], tag=64):
    """Set the event. Returns whether it was clear."""

    label: ClassVar[str] = "event_set"
    needs: ClassVar[Needs] = Needs.WRITE
    stores: ClassVar[Stores] = Stores.LITTLE
    name: Name


class SetTimed(Set, tag=68):
    """Like `event_set`, and also set the idle time after which the event is deleted; 0 for never."""

    since: ClassVar[int] = 6
    unused_ttl_ms: Duration


class Clear(WriteOperation[bool], tag=65):
    """Clear the event. Returns whether it was set."""

    label: ClassVar[str] = "event_clear"
    needs: ClassVar[Needs] = Needs.WRITE
    name: Name


class Wait(ReadOrWaitOperation[None], tag=66):
    """Wait until the event is set, even if `Clear` follows at once. A non-blocking call fails with UNSET."""

    label: ClassVar[str] = "event_wait"
    needs: ClassVar[Needs] = Needs.READ
    name: Name


class IsSet(ReadOperation[bool], tag=67):
    """Return whether the event is set."""

    label: ClassVar[str] = "event_is_set"
    needs: ClassVar[Needs] = Needs.READ
    name: Name
