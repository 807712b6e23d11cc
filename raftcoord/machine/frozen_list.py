"""A point-in-time view of a large collection, which a snapshot reads in slices instead of copying it at once.

Large collections keep their values in short parts that are immutable or copy-on-write. Freezing a collection
therefore costs one reference per part.
"""

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any, Final, Protocol, TypeAlias

COPIED_VALUES_MAX: Final = 1000  # up to this length, a plain copy is cheaper than a view


class Part(Protocol):
    """Consecutive values of a collection. Later changes to the collection do not affect them."""

    def __len__(self) -> int: ...

    def __iter__(self) -> Iterator[Any]: ...


class FrozenList:
    """The concatenation of several parts. A snapshot encodes it exactly like a list."""

    __slots__ = ("_length", "_parts")

    def __init__(self, parts: Sequence[Part]) -> None:
        self._parts = list(parts)
        self._length = sum(map(len, parts))

    def __repr__(self) -> str:
        return f"<FrozenList values={self._length} parts={len(self._parts)}>"

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Any]:
        return chain.from_iterable(self._parts)

    def drain(self) -> Iterator[Any]:
        """Yield the values and release each part after reading it, so that no step frees all of them."""
        parts = self._parts[::-1]
        self._parts, self._length = [], 0
        while parts:
            yield from parts.pop()


Frozen: TypeAlias = "list[Any] | FrozenList"


def join_parts(parts: Sequence[Part]) -> Frozen:
    """Concatenate parts into a plain list if they are short, otherwise into a `FrozenList`."""
    frozen = FrozenList(parts)
    return frozen if len(frozen) > COPIED_VALUES_MAX else list(frozen)


def drain(values: Frozen) -> Iterator[Any]:
    """Iterate over `values` for the last time."""
    return values.drain() if isinstance(values, FrozenList) else iter(values)
