"""Frees the memory of deleted objects in steps. Freeing a million queue items at once would block a replica.

A large object hands over references to its short *parts*, such as the blocks of a sorted list. Dropping the
object then frees only its skeleton, and each step drops a few of the parts.

Invariants:
  1. This is not replicated state. No result, size or snapshot depends on it, so replicas may free memory at
     different times.
  2. A part is never changed, because a snapshot in progress may share it.
  3. Every applied batch runs a step, so memory is freed faster when clients write faster.
"""

from collections import deque
from collections.abc import Sized
from typing import Any, Final

FREED_PER_STEP: Final = 5000  # references; a step ends with the part that reaches this number
PART_LISTS_MAX: Final = 10_000  # while this many are waiting, an object is freed at once


class Garbage:
    """The parts of deleted objects that have not been freed yet."""

    __slots__ = ("part_lists",)

    def __init__(self) -> None:
        self.part_lists: deque[list[Sized]] = deque()

    def add(self, parts: list[Any]) -> None:
        """Take ownership of the list, and free its parts later, starting with the last."""
        if parts and len(self.part_lists) < PART_LISTS_MAX:
            self.part_lists.append(parts)

    def free_some(self) -> None:
        """Run one step."""
        part_lists, budget = self.part_lists, FREED_PER_STEP
        while part_lists and budget > 0:
            budget -= 1 + len(part_lists[0].pop())
            if not part_lists[0]:
                part_lists.popleft()
