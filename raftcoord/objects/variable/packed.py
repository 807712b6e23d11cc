"""Comparison of serialized values, for `compare_and_set` on the replicas.

Invariants:
  1. Total: any input bytes produce a result, never an exception.
  2. Deterministic: no result depends on the interpreter's stack depth or on the release.
  3. A command's cost is bounded, because a megabyte can hold a million parts and every replica decodes them.
"""

import decimal
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgpack
from msgspec import Struct

from raftcoord.protocol.errors import BadRequest
from raftcoord.protocol.frames import PartCounter, TooManyParts
from raftcoord.protocol.values import (
    DEPTH_MAX,
    TUPLE,
    UNPACK_ERRORS,
    VERSION_MARKER,
    decode_scalar_extension,
    unpack_for_replica,
)
from raftcoord.protocol.versions import BOUNDED_COMPARISON_SINCE

PARTS_MAX: Final = 400_000  # the decoding budget per command, half for each operand
_TUPLE_COSTS: Final = range(8)  # a tuple takes as long to decode as this many parts
_SINGLE_COSTS: Final = range(50)
_SMALL_BYTES: Final = 256
_SIZE_RATIO_MAX: Final = 10  # equal values can differ in size: a float takes 9 bytes, a small int 1

_NUMBERS: Final = frozenset({bool, int, float, decimal.Decimal})


class ValueComparator:
    """Compares packed values with Python's equality, so dict order does not matter.

    Sets are the exception: they are compared in packed form, so {1} does not equal {1.0}.

    Since cluster version 3, one command decodes at most `PARTS_MAX` parts. Beyond that budget, values are
    equal only if their bytes are identical. Values of very different sizes are never equal.

    Args:
        version: the cluster version.
    """

    __slots__ = ("_parts", "_version")

    def __init__(self, version: int) -> None:
        self._version = version
        self._parts = PartCounter(PARTS_MAX)

    def __repr__(self) -> str:
        return f"<ValueComparator version={self._version}>"

    def equal(self, left: bytes, right: bytes) -> bool:
        """Whether two packed values are equal."""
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
            if parts.remaining < parts_before // 2:  # an equal value would exceed the remaining budget
                return False
            right_value = _decode_comparable(right, parts.count)
        except (TooManyParts, *UNPACK_ERRORS):
            return False
        try:
            return bool(left_value == right_value) and _is_shallow(left_value)
        except RecursionError:
            if _is_shallow(left_value) and _is_shallow(right_value):
                raise  # this replica's stack is at fault; returning False would make it diverge
            return False


class _Tuple(Struct, gc=False):
    """A tuple. `items` holds its packed bytes until they are decoded to a list."""

    items: Any


class _ScalarExtension(Struct, gc=False):
    """Any other extension value. Like `_Tuple`, it is unhashable, so it cannot be a dict key."""

    code: int
    value: Any


class _Number(decimal.Decimal):
    """An unhashable Decimal: it compares equal to other numbers, but cannot be a dict key."""

    __hash__ = None  # type: ignore[assignment]


def _decode_comparable(blob: bytes, count: Callable[[Any], Any]) -> Any:
    """Decode a blob to a form that `==` can compare. Raises `TooManyParts` or one of `UNPACK_ERRORS`."""
    tuples: list[_Tuple] = []

    def ext_hook(code: int, data: bytes) -> Any:
        count(_TUPLE_COSTS if code == TUPLE else _SINGLE_COSTS)
        if code == TUPLE:  # decode it later, to avoid re-entering the decoder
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
        raise ValueError("nested too deeply")
    return value


def _is_shallow(value: Any) -> bool:
    """Whether a value is within the nesting limit that clients enforce when packing."""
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
    """Compare values as cluster versions before 3 do. This can take seconds for a megabyte."""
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
    for left_value, right_value in pairs:  # noqa: SIM110  # `all` would use C stack at each level
        if not _deep_equal(left_value, right_value):
            return False
    return True
