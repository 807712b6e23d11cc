"""How many bytes the store takes: about what its objects need in memory, and never less than in a snapshot.

The size of an object follows from its fields (`Stored.fields`), so that every kind of object has one. The
context counts it when something changes, and does not look at all fields again.

Invariants:
  1. `Context.store_bytes` is the sum of `size_of_stored` over all sessions and objects, after every command.
  2. A number in a field of its own takes no more bytes when it changes.
"""

from __future__ import annotations

from typing import Any, Final

from msgspec import Struct
from msgspec.structs import astuple

SLOT_BYTES: Final = 48  # of a value in a list or table, beside its own bytes
OBJECT_BYTES: Final = 256  # of an object with all its numbers, and its places in tables
RESULT_BYTES: Final = 5 * SLOT_BYTES  # of a stored answer (sequence, (code, payload)) without its payload
FIXED_SIZE_TYPES: Final = frozenset(
    {int, bool, float, type(None)}
)  # types of values that take no further bytes


def size_of(value: Any) -> int:
    """Return the bytes of a field, or of a value in one."""
    kind = type(value)
    if kind is bytes or kind is str:
        return len(value)
    if kind in FIXED_SIZE_TYPES:
        return 0
    if isinstance(value, Struct):  # is stored as a list, with its tag if it has one
        value = astuple(value) if value.__struct_config__.tag is None else (None, *astuple(value))
    size_bytes = SLOT_BYTES * len(value)
    for part in value:
        kind = type(part)
        if kind is bytes:
            size_bytes += len(part)
        elif kind not in FIXED_SIZE_TYPES:
            size_bytes += size_of(part)
    return size_bytes


def size_of_stored(fields: list[Any]) -> int:
    """Return the bytes of a session or an object."""
    size_bytes = OBJECT_BYTES
    for field in fields:
        if field:  # most are 0, None or empty
            kind = type(field)
            if kind is bytes:
                size_bytes += len(field)
            elif kind not in FIXED_SIZE_TYPES:
                size_bytes += size_of(field)
    return size_bytes
