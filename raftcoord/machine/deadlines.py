"""The deadlines at which objects change by time, in the order (deadline, number).

Invariants:
  1. Snapshots do not contain deadlines: objects set them again when restored.
  2. An object has one deadline, and one entry in a heap, at most. The entry has that deadline, or an earlier
     one that is put right at the top of the heap: so a deadline that is postponed again and again costs
     nothing.
  3. The heaps may also hold entries that objects had before, and that are skipped. If there are too many, one
     heap takes over from the other, a few entries with each change: no step takes longer for more objects.
"""

from __future__ import annotations

import heapq
from collections.abc import Mapping
from operator import itemgetter
from typing import Any, Final, Protocol, TypeAlias

_STALE_MAX: Final = 1000
_MIGRATED_PER_STEP: Final = 4  # entries at a time

_ObjectKey: TypeAlias = "tuple[str, bytes]"  # tag of the kind, name
_Entry: TypeAlias = "tuple[int, int, _ObjectKey]"  # deadline, number


class Expiring(Protocol):
    """A table of objects that change by time."""

    @property
    def tag(self) -> str: ...

    @property
    def table(self) -> Mapping[bytes, Any]: ...

    def expire(self, name: bytes) -> None:
        """The deadline of this object has come."""


class Deadlines:
    """The deadlines of all objects that have one."""

    __slots__ = ("_current", "_heap", "_kinds", "_old_heap")

    def __init__(self) -> None:
        self._current: dict[
            _ObjectKey, tuple[int, int, _Entry]
        ] = {}  # deadline, number, and the entry for it
        self._heap: list[_Entry] = []
        self._old_heap: list[_Entry] = []  # the heap from which the other one takes over
        self._kinds: dict[str, Expiring] = {}

    def __repr__(self) -> str:
        return f"<Deadlines objects={len(self._current)} next={self.next_ms()}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether each deadline is that of an object that exists."""
        return all(name in self._kinds[tag].table for tag, name in self._current)

    def __bool__(self) -> bool:
        return bool(self._heap or self._old_heap)

    def all(self) -> list[tuple[_ObjectKey, int, int]]:
        """Return the deadlines and numbers of all objects, in the order of their places."""
        return sorted((key, deadline_ms, number) for key, (deadline_ms, number, _) in self._current.items())

    def set(self, kind: Expiring, name: bytes, deadline_ms: int, number: int) -> None:
        """Set when the object changes; `number` orders equal times."""
        self._kinds[kind.tag] = kind
        key = kind.tag, name
        previous = self._current.get(key)
        if previous is not None and previous[2][:2] <= (deadline_ms, number):
            self._current[key] = deadline_ms, number, previous[2]
            return
        entry = deadline_ms, number, key
        self._current[key] = deadline_ms, number, entry
        heapq.heappush(self._heap, entry)
        if self._old_heap:
            self._migrate_entries()
        elif len(self._heap) > 2 * len(self._current) + _STALE_MAX:
            self._heap, self._old_heap = [], self._heap

    def _migrate_entries(self) -> None:
        for _ in range(min(_MIGRATED_PER_STEP, len(self._old_heap))):
            entry = self._old_heap.pop()  # without its last entry, a heap is still one
            if self._is_live(entry):
                heapq.heappush(self._heap, entry)

    def _is_live(self, entry: _Entry) -> bool:
        current = self._current.get(entry[2])
        return current is not None and current[2] is entry

    def clear(self, kind: Expiring, name: bytes) -> None:
        """The object does not change by time any more."""
        self._current.pop((kind.tag, name), None)

    def _earliest_heap(self) -> list[_Entry] | None:
        """Return the heap whose top is due first, after putting the tops right; None without a deadline."""
        for heap in (self._heap, self._old_heap):
            while heap:
                entry = heap[0]
                if not self._is_live(entry):
                    heapq.heappop(heap)
                    continue
                deadline_ms, number, _ = self._current[entry[2]]
                if entry[:2] == (deadline_ms, number):
                    break
                corrected = deadline_ms, number, entry[2]
                self._current[entry[2]] = deadline_ms, number, corrected
                heapq.heapreplace(heap, corrected)
        heaps = [heap for heap in (self._heap, self._old_heap) if heap]
        return min(heaps, key=itemgetter(0)) if heaps else None

    def next_ms(self) -> int | None:
        """Return when the next object changes."""
        heap = self._earliest_heap()
        return None if heap is None else heap[0][0]

    def pop_due(self, now_ms: int) -> tuple[Expiring, bytes] | None:
        """Return the object that is due first, and forget its deadline; None if no object is due."""
        heap = self._earliest_heap()
        if heap is None or heap[0][0] > now_ms:
            return None
        tag, name = key = heapq.heappop(heap)[2]
        del self._current[key]
        return self._kinds[tag], name
