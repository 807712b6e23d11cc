"""Serializes the values of a `put_many`, and stops at the first value that exceeds a limit."""

from collections.abc import Callable, Iterable, Iterator, Sized
from typing import Any, Final

from raftcoord.client.handle import each_of
from raftcoord.protocol.errors import ValueTooLarge
from raftcoord.protocol.frames import FRAME_BYTES_MAX
from raftcoord.protocol.operation import BATCH_ITEMS_MAX
from raftcoord.protocol.values import pack_value

_ENVELOPE_BYTES: Final = 64 * 1024  # reserved in a frame for the sequence, `acked`, the name and other fields
_ITEM_HEADER_BYTES: Final = 5


class PackedItems:
    """A batch that a synchronous caller has already serialized. `pack_items` passes it through."""

    def __init__(self, blobs: list[bytes]) -> None:
        self.blobs = blobs

    def __repr__(self) -> str:
        return f"<PackedItems count={len(self.blobs)}>"

    def __iter__(self) -> Iterator[Any]:
        return iter(self.blobs)


def pack_items(values: Iterable[Any], pack: Callable[[Any], bytes] = pack_value) -> list[bytes]:
    """Serialize the items of one put. Raises TypeError or ValueTooLarge before anything is sent."""
    if isinstance(values, PackedItems):
        return values.blobs
    blobs: list[bytes] = []
    size_bytes, bytes_max = 0, FRAME_BYTES_MAX - _ENVELOPE_BYTES
    for value in each_of(values):
        if len(blobs) == BATCH_ITEMS_MAX:
            count = f"{len(values):,}" if isinstance(values, Sized) else f"{len(blobs) + 1:,} or more"
            raise ValueTooLarge(
                f"a put is limited to {BATCH_ITEMS_MAX:,} items, not {count}; split the batch"
            )
        blob = pack(value)
        blobs.append(blob)
        size_bytes += len(blob) + _ITEM_HEADER_BYTES
        if size_bytes > bytes_max:
            raise ValueTooLarge(
                f"a put is limited to {bytes_max:,} bytes, but its first {len(blobs):,} items have "
                f"{size_bytes:,} bytes; split the batch"
            )
    return blobs
