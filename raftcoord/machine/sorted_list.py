"""Values in order, which come and go at any place.

Invariants:
  1. No step takes longer if there are more values: they are cut into short blocks.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import chain
from typing import Any, Final, Generic, TypeVar

_T = TypeVar("_T", bound="bytes | tuple[Any, ...]")

BLOCK_VALUES_MAX: Final = 1000


class SortedList(Generic[_T]):
    """Values in order, each once, in blocks: one is found in the last block that does not begin behind it."""

    __slots__ = ("_blocks", "_first_values", "_length")

    def __init__(self) -> None:
        self._blocks: list[list[_T]] = []
        self._first_values: list[_T] = []  # of each block, or what was its first value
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
        """Put a value in order, unless it is there."""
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
        """Remove a value if it is there."""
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
        """Yield the values from this one on, which need not be there; the run must not change meanwhile."""
        if not self._blocks:
            return
        block_index = self._block_index(value)
        yield from self._blocks[block_index][bisect_left(self._blocks[block_index], value) :]
        for next_index in range(block_index + 1, len(self._blocks)):
            yield from self._blocks[next_index]
