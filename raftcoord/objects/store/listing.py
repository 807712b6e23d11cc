"""Lists names in lexicographic order, from table indexes that group packed names by length.

String names come first, in order. Other names (numbers, bytes, tuples) follow, ordered by packed length.
Within its namespace, a name (namespace, string) counts as a string.

Invariants:
  1. The cost of a page does not grow with the number of names: it takes one seek per length and table.
  2. If each page starts after the last name of the previous page, every name that existed throughout appears
     exactly once.
"""

import heapq
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, TypeAlias

from raftcoord.machine.sorted_list import SortedList
from raftcoord.protocol.values import NAME_BYTES_MAX

_FIXED_EXTENSIONS: Final = {1: 0xD4, 2: 0xD5, 4: 0xD6, 8: 0xD7, 16: 0xD8}
_TUPLE: Final = 1  # MessagePack extension type, as in `protocol/values.py`
_PAIR: Final = b"\x92"

NameInTable: TypeAlias = "tuple[bytes, int]"  # a packed name and the index of its table


class _NameLayout(NamedTuple):
    """The byte prefixes of packed names with one length.

    Attributes:
        length: the packed length.
        scope: the prefix of all names in the namespace.
        texts: the prefix of string names; None if no string packs to this length.
    """

    length: int
    scope: bytes
    texts: bytes | None


def _str_header(packed_length: int) -> bytes | None:
    """Return the MessagePack header of a string with this packed length; None if no string has it."""
    if packed_length <= 32:
        return bytes((0xA0 | packed_length - 1,))
    if 34 <= packed_length <= 257:
        return bytes((0xD9, packed_length - 2))
    return b"\xda" + (packed_length - 3).to_bytes(2, "big") if packed_length >= 259 else None


def _tuple_header(length: int) -> bytes:
    """Return the MessagePack extension header of a tuple whose payload has `length` bytes."""
    if length in _FIXED_EXTENSIONS:
        return bytes((_FIXED_EXTENSIONS[length], _TUPLE))
    if length < 256:
        return bytes((0xC7, length, _TUPLE))
    return b"\xc8" + length.to_bytes(2, "big") + bytes((_TUPLE,))


def _layouts(namespace: bytes | None) -> Iterator[_NameLayout]:
    """Yield the layout for each possible name length in a namespace, shortest first."""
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
    """Yield the names in `indexes`, which must not change during the iteration.

    Args:
        indexes: for each table, its sorted names by packed length.
        namespace: the packed namespace; None for all names.
        prefix: the prefix of string names. If it is empty, non-string names follow the strings.
        after: the packed name to continue after; empty to start at the beginning.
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
    """Yield the string names that have `prefix`, beginning at `start`."""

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
    """Yield the namespace's non-string names that follow `after`, whose layout is `after_layout`."""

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
