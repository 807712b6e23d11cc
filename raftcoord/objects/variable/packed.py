"""The few operations that look inside a packed value: adding numbers, and comparing two values.

Invariants:
  1. Total: any bytes give an answer, never an exception.
  2. Deterministic: nothing depends on how deep the interpreter's stack is when called, or on the release.
  3. What a command costs is bounded: a megabyte has room for a million parts, and each replica looks at them.
"""

from __future__ import annotations

import decimal
import math
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgpack
from msgspec import Struct

from raftcoord.protocol.errors import BadRequest, Code
from raftcoord.protocol.frames import PartCounter, TooManyParts
from raftcoord.protocol.values import (
    DEPTH_MAX,
    TUPLE,
    UNPACK_ERRORS,
    VERSION_MARKER,
    decode_scalar_extension,
    pack_value,
    unpack_for_replica,
)
from raftcoord.protocol.versions import BOUNDED_COMPARISON_SINCE, SIGNED_ADD_SINCE

PARTS_MAX: Final = 400_000  # that one command compares, half of them on each side
_TUPLE_COSTS: Final = range(8)  # as many parts take as long
_SINGLE_COSTS: Final = range(50)
_SMALL_BYTES: Final = 256
_SIZE_RATIO_MAX: Final = 10  # a list of floats takes 9 times as many bytes as one of ints

_INT_MIN: Final = -(2**63)
_INT_MAX: Final = 2**63 - 1
_UNSIGNED_MAX: Final = 2**64 - 1  # of sums in clusters of version 1
_ZERO: Final = b"\x00"
_LONGEST_NUMBER_BYTES: Final = 16  # a packed number has at most 9, and the mark of a version before it
_NUMBERS: Final = frozenset({bool, int, float, decimal.Decimal})


def unpack_number(blob: bytes) -> int | float | None:
    """Return the number that is packed here; None if it is none."""
    if len(blob) > _LONGEST_NUMBER_BYTES:  # to unpack a large value takes long, and each replica would do it
        return None
    try:
        value = unpack_for_replica(blob)
    except BadRequest:
        return None
    return value if type(value) in (int, float) else None


def add_blobs(current: bytes | None, delta: bytes, version: int) -> bytes | Code:
    """Return the sum of two packed numbers (None counts as 0), or why there is none.

    Args:
        version: of the cluster.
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
        total = math.nan  # the bits of a sum that is NaN depend on the processor
    return pack_value(total)


class ValueComparator:
    """Tells whether packed values are equal as Python values; dicts by content, whatever their order.

    Sets are the exception: a replica compares them as they are packed, so {1} is not {1.0}.

    Since version 3 of the cluster, one command looks at `PARTS_MAX` parts of values at most. What it compares
    beyond that is equal only if it is packed alike, and so are two values of very different size.

    Args:
        version: of the cluster.
    """

    __slots__ = ("_parts", "_version")

    def __init__(self, version: int) -> None:
        self._version = version
        self._parts = PartCounter(PARTS_MAX)

    def __repr__(self) -> str:
        return f"<ValueComparator version={self._version}>"

    def equal(self, left: bytes, right: bytes) -> bool:
        """Tell whether two packed values are equal."""
        if left == right:
            return True
        if self._version < BOUNDED_COMPARISON_SINCE:
            return _legacy_equal(left, right)
        longer, shorter = max(len(left), len(right)), min(len(left), len(right))
        if longer > _SMALL_BYTES and longer > _SIZE_RATIO_MAX * shorter:
            return False
        parts, parts_before = self._parts, self._parts.remaining
        try:
            left_value = _decode_comparable(left, parts.count)
            if parts.remaining < parts_before // 2:  # an equal value has as many
                return False
            right_value = _decode_comparable(right, parts.count)
        except (TooManyParts, *UNPACK_ERRORS):
            return False
        try:
            return bool(left_value == right_value) and _is_shallow(left_value)
        except RecursionError:
            if _is_shallow(left_value) and _is_shallow(right_value):
                raise  # it depends on this replica, and not on the values
            return False


class _Tuple(Struct, gc=False):
    """A tuple, with the items that it is packed as before it is opened."""

    items: Any


class _ScalarExtension(Struct, gc=False):
    """Another value that msgpack lacks. As a tuple, it cannot be the key of a dict."""

    code: int
    value: Any


class _Number(decimal.Decimal):
    """A Decimal that cannot be the key of a dict; it equals other numbers."""

    __hash__ = None  # type: ignore[assignment]


def _decode_comparable(blob: bytes, count: Callable[[Any], Any]) -> Any:
    """Return a value that can be compared in one step. Raises `TooManyParts` or one of `UNPACK_ERRORS`."""
    tuples: list[_Tuple] = []

    def ext_hook(code: int, data: bytes) -> Any:
        count(_TUPLE_COSTS if code == TUPLE else _SINGLE_COSTS)
        if code == TUPLE:  # opened later: else the decoder would run inside of itself
            tuples.append(deferred := _Tuple(data))
            return deferred
        value = decode_scalar_extension(code, data, for_replica=True)
        return _Number(value) if type(value) is decimal.Decimal else _ScalarExtension(code, value)

    def decode(data: bytes) -> Any:
        return msgpack.unpackb(
            data, strict_map_key=False, ext_hook=ext_hook, list_hook=count, object_hook=count
        )

    value = decode(blob[2:] if blob[0] == VERSION_MARKER else blob)
    for _ in range(DEPTH_MAX):
        if not tuples:
            break
        level, tuples = tuples, []
        for packed_tuple in level:
            packed_tuple.items = decode(packed_tuple.items)
            if type(packed_tuple.items) is not list:
                raise ValueError("a tuple does not hold a list")
    if tuples:
        raise ValueError("nested too deep")
    return value


def _is_shallow(value: Any) -> bool:
    """Whether a value is nested no deeper than clients can pack it."""
    parts = [value]
    for _ in range(DEPTH_MAX):
        level = [part for part in parts if type(part) in _CONTAINERS]
        if not level:
            return True
        parts = []
        for container in level:
            if type(container) is _Tuple:
                parts += container.items
            else:
                parts += container.values() if type(container) is dict else container
    return not any(type(part) in _CONTAINERS for part in parts)


_CONTAINERS: Final = frozenset({list, dict, _Tuple})


def _legacy_equal(left: bytes, right: bytes) -> bool:
    """Compare two values as in clusters before version 3. Of a megabyte this may take seconds."""
    try:
        return _deep_equal(unpack_for_replica(left), unpack_for_replica(right))
    except BadRequest:
        return False


def _deep_equal(left: Any, right: Any) -> bool:
    pairs: Iterable[tuple[Any, Any]]
    if type(left) is not type(right):
        return type(left) in _NUMBERS and type(right) in _NUMBERS and bool(left == right)
    if type(left) is dict:
        if left.keys() != right.keys():
            return False
        pairs = ((item, right[key]) for key, item in left.items())
    elif type(left) in (list, tuple):
        if len(left) != len(right):
            return False
        pairs = zip(left, right, strict=True)
    else:
        return bool(left == right)
    for left_value, right_value in pairs:  # noqa: SIM110  # `all` would take some of the C stack for each level
        if not _deep_equal(left_value, right_value):
            return False
    return True
