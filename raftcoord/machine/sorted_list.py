"""A sorted collection with cheap insertion and removal at any position.

Invariants:
  1. Values are kept in short blocks, so that no step has to move all of them.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import chain
from typing import Any, Final, Generic, TypeVar

_T = TypeVar("_T", bound="bytes | tuple[Any, ...]")

BLOCK_VALUES_MAX: Final = 1000


class SortedList(Generic[_T]):
    """A sorted list of unique values. A value belongs in the last block whose lower bound is not above it."""

    __slots__ = ("_blocks", "_first_values", "_length")

    def __init__(self) -> None:
        self._blocks: list[list[_T]] = []
        self._first_values: list[_T] = []  # each block's lower bound, which may have been removed
        self._length = 0

    def __repr__(self) -> str:
        return f"<SortedList values={self._length}>"

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[_T]:
        return chain.from_iterable(self._blocks)

    @property
    def first(self) -> _T:
        return self._blocks[0][0]

    def _block_index(self, value: Any) -> int:
        return max(0, bisect_right(self._first_values, value) - 1)

    def add(self, value: _T) -> None:
        """Insert a value unless it is already present."""
        if not self._blocks:
            self._blocks.append([value])
            self._first_values.append(value)
            self._length = 1
            return
        block_index = self._block_index(value)
        block = self._blocks[block_index]
        position = bisect_left(block, value)
        if position < len(block) and block[position] == value:
            return
        block.insert(position, value)
        self._length += 1
        if block_index == position == 0:
            self._first_values[0] = value
        if len(block) > BLOCK_VALUES_MAX:
            half = len(block) // 2
            self._blocks.insert(block_index + 1, block[half:])
            self._first_values.insert(block_index + 1, block[half])
            del block[half:]

    def discard(self, value: _T) -> None:
        """Remove a value if it is present."""
        if not self._blocks:
            return
        block_index = self._block_index(value)
        block = self._blocks[block_index]
        position = bisect_left(block, value)
        if position < len(block) and block[position] == value:
            del block[position]
            self._length -= 1
        if not block:
            del self._blocks[block_index], self._first_values[block_index]

    def values_from(self, value: Any) -> Iterator[_T]:
        """Yield the values >= `value` in order. The list must not change during the iteration."""
        if not self._blocks:
            return
        block_index = self._block_index(value)
        yield from self._blocks[block_index][bisect_left(self._blocks[block_index], value) :]
        for next_index in range(block_index + 1, len(self._blocks)):
            yield from self._blocks[next_index]
