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

from raftcoord.machine.sorted_list import SortedList
from raftcoord.protocol.values import NAME_BYTES_MAX

_FIXED_EXTENSIONS: Final = {1: 0xD4, 2: 0xD5, 4: 0xD6, 8: 0xD7, 16: 0xD8}
_TUPLE: Final = 1  # as in `protocol/values.py`
_PAIR: Final = b"\x92"

NameInTable: TypeAlias = "tuple[bytes, int]"  # a name, and the place of its table


class _NameLayout(NamedTuple):
    """What packed names of one length begin with.

    Attributes:
        length: of the packed names.
        scope: what all names of the namespace begin with.
        texts: what those begin with that are texts; None if no text has this length.
    """

    length: int
    scope: bytes
    texts: bytes | None


def _str_header(packed_length: int) -> bytes | None:
    """Return what precedes a text whose packed form is so long."""
    if packed_length <= 32:
        return bytes((0xA0 | packed_length - 1,))
    if 34 <= packed_length <= 257:
        return bytes((0xD9, packed_length - 2))
    return b"\xda" + (packed_length - 3).to_bytes(2, "big") if packed_length >= 259 else None


def _tuple_header(length: int) -> bytes:
    """Return what precedes the packed parts of a tuple that are so long."""
    if length in _FIXED_EXTENSIONS:
        return bytes((_FIXED_EXTENSIONS[length], _TUPLE))
    if length < 256:
        return bytes((0xC7, length, _TUPLE))
    return b"\xc8" + length.to_bytes(2, "big") + bytes((_TUPLE,))


def _layouts(namespace: bytes | None) -> Iterator[_NameLayout]:
    """Yield the shapes of all names in a namespace, the shortest first."""
    scope = b""
    for inner in range(1, NAME_BYTES_MAX + 1):
        if namespace is not None:
            scope = _tuple_header(len(_PAIR) + len(namespace) + inner) + _PAIR + namespace
        length = len(scope) + inner
        if length > NAME_BYTES_MAX:
            return
        head = _str_header(inner)
        yield _NameLayout(length, scope, None if head is None else scope + head)


def names_in_order(
    indexes: Sequence[dict[int, SortedList[bytes]]], namespace: bytes | None, prefix: bytes, after: bytes
) -> Iterator[NameInTable]:
    """Yield the names in these runs; they must not change meanwhile.

    Args:
        runs: of several tables, each by the length of the packed names.
        namespace: packed; None for all names.
        prefix: of the texts; if it is empty, names that are no texts follow.
        after: the packed name behind which to begin; empty for the first.
    """
    lengths = {length for index in indexes for length in index}
    layouts = [
        layout for layout in _layouts(namespace) if layout.length in lengths or layout.length == len(after)
    ]
    after_layout = next(
        (
            candidate
            for candidate in layouts
            if candidate.length == len(after) and after.startswith(candidate.scope)
        ),
        None,
    )
    is_text = (
        after_layout is not None and after_layout.texts is not None and after.startswith(after_layout.texts)
    )
    if is_text or not after:
        assert not is_text or (after_layout is not None and after_layout.texts is not None)
        successor = (
            b""
            if after_layout is None or after_layout.texts is None
            else after[len(after_layout.texts) :] + b"\0"
        )
        start = max(prefix, successor)
        yield from _str_names(indexes, layouts, prefix, start)
        after, after_layout = b"", None
    if not prefix:
        yield from _non_str_names(indexes, layouts, after, after_layout)


def _str_names(
    indexes: Sequence[dict[int, SortedList[bytes]]], layouts: list[_NameLayout], prefix: bytes, start: bytes
) -> Iterator[NameInTable]:
    """Yield the names that are texts with this prefix, from `begin` on."""

    def texts(names: SortedList[bytes], table_index: int, head: bytes) -> Iterator[tuple[bytes, int, bytes]]:
        skipped, wanted = len(head), head + prefix
        for name in names.values_from(head + start):
            if not name.startswith(wanted):
                return
            yield name[skipped:], table_index, name

    streams = [
        texts(index[layout.length], table_index, layout.texts)
        for layout in layouts
        if layout.texts is not None
        for table_index, index in enumerate(indexes)
        if layout.length in index
    ]
    for _, table_index, name in heapq.merge(*streams):
        yield name, table_index


def _non_str_names(
    indexes: Sequence[dict[int, SortedList[bytes]]],
    layouts: list[_NameLayout],
    after: bytes,
    after_layout: _NameLayout | None,
) -> Iterator[NameInTable]:
    """Yield the names of the namespace that are no texts, behind `after`, which has the shape `own`."""

    def others(
        names: SortedList[bytes], table_index: int, layout: _NameLayout, start: bytes
    ) -> Iterator[NameInTable]:
        for name in names.values_from(start):
            if not name.startswith(layout.scope):
                return
            if layout.texts is not None and name.startswith(layout.texts):
                successor = int.from_bytes(layout.texts, "big") + 1
                yield from others(names, table_index, layout, successor.to_bytes(len(layout.texts), "big"))
                return
            yield name, table_index

    for layout in layouts if after_layout is None else layouts[layouts.index(after_layout) :]:
        start = after + b"\0" if layout is after_layout else layout.scope
        yield from heapq.merge(
            *(
                others(index[layout.length], table_index, layout, start)
                for table_index, index in enumerate(indexes)
                if layout.length in index
            )
        )
