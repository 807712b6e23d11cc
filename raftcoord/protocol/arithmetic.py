"""Arithmetic on serialized numbers, for `add` on the replicas and in a client's transaction.

Invariants:
  1. Total: any input bytes produce a result, never an exception.
  2. Deterministic: this is a replicated rule, so no result depends on the CPU or on the release.
"""

import math
from typing import Final

from raftcoord.protocol.errors import BadRequest, Code
from raftcoord.protocol.values import pack_value, unpack_for_replica
from raftcoord.protocol.versions import SIGNED_ADD_SINCE

_INT_MIN: Final = -(2**63)
_INT_MAX: Final = 2**63 - 1
_UNSIGNED_MAX: Final = 2**64 - 1  # the largest sum in cluster version 1
_ZERO: Final = b"\x00"
_LONGEST_NUMBER_BYTES: Final = 16  # a packed number takes at most 9 bytes, plus a version marker


def unpack_number(blob: bytes) -> int | float | None:
    """Decode a packed int or float. Return None for any other value."""
    if len(blob) > _LONGEST_NUMBER_BYTES:  # do not make every replica decode a large value
        return None
    try:
        value = unpack_for_replica(blob)
    except BadRequest:
        return None
    return value if type(value) in (int, float) else None


def add_blobs(current: bytes | None, delta: bytes, version: int) -> bytes | Code:
    """Return the packed sum of two packed numbers, or an error code. A `current` of None counts as 0.

    Args:
        version: the cluster version.
    """
    left, right = unpack_number(_ZERO if current is None else current), unpack_number(delta)
    if left is None or right is None:
        return Code.WRONG_TYPE
    total = left + right
    if type(total) is int and not _INT_MIN <= total <= (
        _INT_MAX if version >= SIGNED_ADD_SINCE else _UNSIGNED_MAX
    ):
        return Code.OVERFLOW
    if total != total:
        total = math.nan  # canonicalize, because a NaN's bit pattern depends on the CPU
    return pack_value(total)
