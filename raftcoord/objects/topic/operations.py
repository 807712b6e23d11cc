"""The operations of a topic."""

from __future__ import annotations

from typing import Annotated, ClassVar, Final, TypeAlias

from msgspec import Meta

from raftcoord.protocol.operation import (
    BATCH_ITEMS_MAX,
    Blobs,
    Counter,
    Duration,
    Name,
    Needs,
    ReadOperation,
    ReadOrWaitOperation,
    Stores,
    WriteOperation,
)

MESSAGES_MAX: Final = 1_000_000  # that a topic may retain
BYTES_MAX: Final = 2**30

MessagesMax: TypeAlias = Annotated[int, Meta(ge=1, le=MESSAGES_MAX)]
BytesMax: TypeAlias = Annotated[int, Meta(ge=1, le=BYTES_MAX)]


class Publish(WriteOperation[tuple[int, int]], tag=128):
    """Append messages, and set what the topic retains. Answers with [first offset, next offset].

    The newest message is kept however large it is. An age of 0 is no limit.
    """

    label: ClassVar[str] = "topic_publish"
    needs: ClassVar[Needs] = Needs.WRITE
    stores: ClassVar[Stores] = Stores.DATA
    name: Name
    count_max: MessagesMax
    bytes_max: BytesMax
    age_ms_max: Duration
    values: Blobs


class Read(ReadOrWaitOperation[tuple[int, int, list[bytes]]], tag=129):
    """Return [next offset, messages missed, values] from an offset on, once there is a message.

    There is at least one value, and at most 1 MiB of them if there are several. Missed messages were deleted
    before. EMPTY if there is none and it does not wait; CLOSED if the offset belongs to a deleted topic.
    Offset 0 is the first message that was ever published to the topic; if there is none, to the next of this
    name.
    """

    label: ClassVar[str] = "topic_read"
    needs: ClassVar[Needs] = Needs.READ
    name: Name
    offset: Counter
    count_max: Annotated[int, Meta(ge=1, le=BATCH_ITEMS_MAX)]


class Status(ReadOperation[tuple[int, int, int]], tag=130):
    """Return [first offset, next offset, bytes] of what is retained; zeros if there is no topic."""

    label: ClassVar[str] = "topic_status"
    needs: ClassVar[Needs] = Needs.READ
    name: Name


class Delete(WriteOperation[bool], tag=131):
    """Remove the topic with its messages; waits end with CLOSED. Answers whether it existed."""

    label: ClassVar[str] = "topic_delete"
    needs: ClassVar[Needs] = Needs.WRITE
    name: Name
