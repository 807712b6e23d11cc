"""The retained messages of a topic: a FIFO queue that can be read at any position.

A plain deque walks to a position from its nearer end, so replaying a long topic would take quadratic time.

Invariants:
  1. Every block but the last has `BLOCK_MESSAGES` slots, so a position is found by division.
  2. A dropped message is freed at once, although its slot stays until its whole block is dropped.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import Final

BLOCK_MESSAGES: Final = 256  # a short topic can have this many unused slots


class Messages:
    """Messages that are appended at the back, and dropped from the front."""

    __slots__ = ("_blocks", "_dropped", "length")

    def __init__(self, values: Sequence[bytes] = ()) -> None:
        self._blocks: deque[list[bytes]] = deque([[]])
        self._dropped = 0  # the empty slots at the start of the first block
        self.length = 0
        self.extend(values)

    def __repr__(self) -> str:
        return f"<Messages length={self.length}>"

    def __iter__(self) -> Iterator[bytes]:
        return islice(chain.from_iterable(self._blocks), self._dropped, None)

    def extend(self, values: Sequence[bytes]) -> None:
        """Append messages at the back."""
        last = self._blocks[-1]
        free = BLOCK_MESSAGES - len(last)
        last += values[:free]
        for start in range(free, len(values) + 1, BLOCK_MESSAGES):  # the last block is never full
            self._blocks.append(list(values[start : start + BLOCK_MESSAGES]))
        self.length += len(values)

    def popleft(self) -> bytes:
        """Remove and return the oldest message."""
        first = self._blocks[0]
        value, first[self._dropped] = first[self._dropped], b""
        self._dropped += 1
        self.length -= 1
        if self._dropped == BLOCK_MESSAGES:
            self._blocks.popleft()
            self._dropped = 0
        return value

    def slice(self, start: int, count: int) -> list[bytes]:
        """Return `count` messages from position `start`. They must exist."""
        index, skipped = divmod(self._dropped + start, BLOCK_MESSAGES)
        values = self._blocks[index][skipped : skipped + count]
        while len(values) < count:
            index += 1
            values += self._blocks[index][: count - len(values)]
        return values
