"""A double-ended queue whose middle is immutable, so that a snapshot does not have to copy it.

Invariants:
  1. The values are, in order: the front, the sealed chunks, and the back. Only the front and the back change,
     and their length does not grow with the deque.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Final, Generic, TypeVar

from raftcoord.machine.frozen_list import Part

CHUNK_VALUES_MAX: Final = 4096  # the back is sealed at this length, and the front at twice this length

_T = TypeVar("_T")


class ChunkedDeque(Generic[_T]):
    """Values that are appended at the back, and taken or put back at the front."""

    __slots__ = ("_back", "_chunks", "_front", "length")

    def __init__(self) -> None:
        self._front: list[_T] = []  # in reverse order
        self._chunks: list[tuple[_T, ...]] = []
        self._back: list[_T] = []
        self.length = 0

    def __repr__(self) -> str:
        return f"<ChunkedDeque values={self.length} chunks={len(self._chunks)}>"

    def __iter__(self) -> Iterator[_T]:
        return chain(reversed(self._front), chain.from_iterable(self._chunks), self._back)

    def extend(self, values: Sequence[_T]) -> None:
        """Append values at the back."""
        self._back += values
        self.length += len(values)
        if len(self._back) >= CHUNK_VALUES_MAX:
            self._chunks.append(tuple(self._back))
            self._back.clear()

    def prepend(self, values: Sequence[_T]) -> None:
        """Insert values at the front, keeping their order."""
        self._front += reversed(values)
        self.length += len(values)
        if len(self._front) >= 2 * CHUNK_VALUES_MAX:
            self._chunks.insert(0, tuple(reversed(self._front)))
            self._front.clear()

    def popleft(self) -> _T:
        """Remove and return the first value."""
        front = self._front
        if not front:
            if self._chunks:
                front += reversed(self._chunks.pop(0))
            else:
                front, self._back = self._back, front
                front.reverse()
                self._front = front
        value = front.pop()
        self.length -= 1
        return value

    def slice(self, start: int, count: int) -> list[_T]:
        """Return up to `count` values from index `start`."""
        values: list[_T] = []
        for part in (self._front[::-1], *self._chunks, self._back):
            if len(values) == count:
                break
            values += part[start : start + count - len(values)]
            start = max(0, start - len(part))
        return values

    def frozen(self) -> list[Part]:
        """Return the values in order, as parts that later changes do not affect."""
        return [self._front[::-1], *self._chunks, self._back.copy()]
