"""The names of a store in the order in which people read them, from tables that have them by length.

Names that are texts come first, in their order. The others (numbers, bytes, tuples) follow by their length.
A name (namespace, text) is a text within its namespace.

Invariants:
  1. A page takes no longer if there are more names: it looks at one place in each run of a table.
  2. Pages that each begin after the last name of the one before have every name once that was there all the
     time.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, TypeAlias

from raftcoord.machine.sorted_list import Run
from raftcoord.protocol.values import NAME_BYTES_MAX

_FIXED_EXTENSIONS: Final = {1: 0xD4, 2: 0xD5, 4: 0xD6, 8: 0xD7, 16: 0xD8}
_TUPLE: Final = 1  # as in `protocol/values.py`
_PAIR: Final = b"\x92"

Found: TypeAlias = "tuple[bytes, int]"  # a name, and the place of its table


class _Shape(NamedTuple):
    """What packed names of one length begin with.

    Attributes:
        length: of the packed names.
        scope: what all names of the namespace begin with.
        texts: what those begin with that are texts; None if no text has this length.
    """

    length: int
    scope: bytes
    texts: bytes | None


def _head_of_text(packed_length: int) -> bytes | None:
    """Return what precedes a text whose packed form is so long."""
    if packed_length <= 32:
        return bytes((0xA0 | packed_length - 1,))
    if 34 <= packed_length <= 257:
        return bytes((0xD9, packed_length - 2))
    return b"\xda" + (packed_length - 3).to_bytes(2, "big") if packed_length >= 259 else None


def _head_of_tuple(length: int) -> bytes:
    """Return what precedes the packed parts of a tuple that are so long."""
    if length in _FIXED_EXTENSIONS:
        return bytes((_FIXED_EXTENSIONS[length], _TUPLE))
    if length < 256:
        return bytes((0xC7, length, _TUPLE))
    return b"\xc8" + length.to_bytes(2, "big") + bytes((_TUPLE,))


def _shapes(namespace: bytes | None) -> Iterator[_Shape]:
    """Yield the shapes of all names in a namespace, the shortest first."""
    scope = b""
    for inner in range(1, NAME_BYTES_MAX + 1):
        if namespace is not None:
            scope = _head_of_tuple(len(_PAIR) + len(namespace) + inner) + _PAIR + namespace
        length = len(scope) + inner
        if length > NAME_BYTES_MAX:
            return
        head = _head_of_text(inner)
        yield _Shape(length, scope, None if head is None else scope + head)


def names_in_order(
    runs: Sequence[dict[int, Run[bytes]]], namespace: bytes | None, prefix: bytes, after: bytes
) -> Iterator[Found]:
    """Yield the names in these runs; they must not change meanwhile.

    Args:
        runs: of several tables, each by the length of the packed names.
        namespace: packed; None for all names.
        prefix: of the texts; if it is empty, names that are no texts follow.
        after: the packed name behind which to begin; empty for the first.
    """
    lengths = {length for each in runs for length in each}
    shapes = [shape for shape in _shapes(namespace) if shape.length in lengths or shape.length == len(after)]
    own = next((one for one in shapes if one.length == len(after) and after.startswith(one.scope)), None)
    is_text = own is not None and own.texts is not None and after.startswith(own.texts)
    if is_text or not after:
        assert not is_text or (own is not None and own.texts is not None)
        behind = b"" if own is None or own.texts is None else after[len(own.texts) :] + b"\0"
        begin = max(prefix, behind)
        yield from _texts(runs, shapes, prefix, begin)
        after, own = b"", None
    if not prefix:
        yield from _others(runs, shapes, after, own)


def _texts(
    runs: Sequence[dict[int, Run[bytes]]], shapes: list[_Shape], prefix: bytes, begin: bytes
) -> Iterator[Found]:
    """Yield the names that are texts with this prefix, from `begin` on."""

    def texts(run: Run[bytes], place: int, head: bytes) -> Iterator[tuple[bytes, int, bytes]]:
        skipped, wanted = len(head), head + prefix
        for name in run.values_from(head + begin):
            if not name.startswith(wanted):
                return
            yield name[skipped:], place, name

    streams = [
        texts(each[shape.length], place, shape.texts)
        for shape in shapes
        if shape.texts is not None
        for place, each in enumerate(runs)
        if shape.length in each
    ]
    for _, place, name in heapq.merge(*streams):
        yield name, place


def _others(
    runs: Sequence[dict[int, Run[bytes]]], shapes: list[_Shape], after: bytes, own: _Shape | None
) -> Iterator[Found]:
    """Yield the names of the namespace that are no texts, behind `after`, which has the shape `own`."""

    def others(run: Run[bytes], place: int, shape: _Shape, begin: bytes) -> Iterator[Found]:
        for name in run.values_from(begin):
            if not name.startswith(shape.scope):
                return
            if shape.texts is not None and name.startswith(shape.texts):
                behind = int.from_bytes(shape.texts, "big") + 1
                yield from others(run, place, shape, behind.to_bytes(len(shape.texts), "big"))
                return
            yield name, place

    for shape in shapes if own is None else shapes[shapes.index(own) :]:
        begin = after + b"\0" if shape is own else shape.scope
        yield from heapq.merge(
            *(
                others(each[shape.length], place, shape, begin)
                for place, each in enumerate(runs)
                if shape.length in each
            )
        )
