"""A priority queue of object deadlines, such as TTLs, ordered by (deadline, number).

Invariants:
  1. Snapshots do not contain deadlines. Objects set them again when they are restored.
  2. An object has at most one deadline and one live heap entry. The entry may be earlier than the deadline,
     and is corrected when it reaches the top, so postponing a deadline needs no heap operation.
  3. The heaps may contain stale entries, which are skipped. When there are too many, live entries migrate to
     a new heap a few at a time, so that no step has to rebuild the whole heap.
  4. Deadlines are sharded by the hash of the name, so that no step has to resize a dict of all of them.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Mapping
from operator import itemgetter
from typing import Any, Final, Protocol, TypeAlias
from zlib import crc32

from raftcoord.machine.sharded_dict import BUCKET_MASK, make_shards

_STALE_MAX: Final = 1000
_MIGRATED_PER_STEP: Final = 4  # heap entries

_ObjectKey: TypeAlias = "tuple[str, bytes]"  # kind tag, object name
_Entry: TypeAlias = "tuple[int, int, _ObjectKey]"  # deadline, number
_Current: TypeAlias = "tuple[int, int, _Entry]"  # deadline, number, live heap entry


class Expiring(Protocol):
    """A table of objects that have deadlines."""

    @property
    def tag(self) -> str: ...

    @property
    def table(self) -> Mapping[bytes, Any]: ...

    def expire(self, name: bytes) -> None:
        """Handle the deadline of the named object."""


class Deadlines:
    """The deadlines of all objects.

    Attributes:
        count: the number of objects that have a deadline.
    """

    __slots__ = ("_heap", "_kinds", "_old_heap", "_shards", "count")

    def __init__(self) -> None:
        self.count = 0
        self._shards: tuple[dict[_ObjectKey, _Current], ...] = make_shards()
        self._heap: list[_Entry] = []
        self._old_heap: list[_Entry] = []  # being drained into `_heap`
        self._kinds: dict[str, Expiring] = {}

    def __repr__(self) -> str:
        return f"<Deadlines objects={self.count} next={self.next_ms()}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether every deadline belongs to an object that exists."""
        return all(name in self._kinds[tag].table for (tag, name), _ in self._items())

    def _items(self) -> Iterator[tuple[_ObjectKey, _Current]]:
        if self.count:
            for shard in {id(shard): shard for shard in filter(None, self._shards)}.values():
                yield from shard.items()

    def _shard_of(self, name: bytes) -> dict[_ObjectKey, _Current]:
        return self._shards[crc32(name) & BUCKET_MASK]

    def __bool__(self) -> bool:
        return bool(self._heap or self._old_heap)

    def all(self) -> list[tuple[_ObjectKey, int, int]]:
        """Return (key, deadline, number) for every object, sorted by key."""
        return sorted((key, deadline_ms, number) for key, (deadline_ms, number, _) in self._items())

    def set(self, kind: Expiring, name: bytes, deadline_ms: int, number: int) -> None:
        """Set or replace an object's deadline. `number` breaks ties."""
        self._kinds[kind.tag] = kind
        key = kind.tag, name
        shard = self._shard_of(name)
        previous = shard.get(key)
        if previous is None:
            self.count += 1
        elif previous[2][:2] <= (deadline_ms, number):
            shard[key] = deadline_ms, number, previous[2]
            return
        entry = deadline_ms, number, key
        shard[key] = deadline_ms, number, entry
        heapq.heappush(self._heap, entry)
        if self._old_heap:
            self._migrate_entries()
        elif len(self._heap) > 2 * self.count + _STALE_MAX:
            self._heap, self._old_heap = [], self._heap

    def _migrate_entries(self) -> None:
        for _ in range(min(_MIGRATED_PER_STEP, len(self._old_heap))):
            entry = self._old_heap.pop()  # removing the last entry preserves the heap property
            if self._is_live(entry):
                heapq.heappush(self._heap, entry)

    def _is_live(self, entry: _Entry) -> bool:
        current = self._shard_of(entry[2][1]).get(entry[2])
        return current is not None and current[2] is entry

    def clear(self, kind: Expiring, name: bytes) -> None:
        """Remove an object's deadline, if it has one."""
        if self._shard_of(name).pop((kind.tag, name), None) is not None:
            self.count -= 1

    def _earliest_heap(self) -> list[_Entry] | None:
        """Correct the top of each heap, and return the heap that is due first; None if both are empty."""
        for heap in (self._heap, self._old_heap):
            while heap:
                entry = heap[0]
                shard = self._shard_of(entry[2][1])
                current = shard.get(entry[2])
                if current is None or current[2] is not entry:
                    heapq.heappop(heap)
                    continue
                deadline_ms, number, _ = current
                if entry[:2] == (deadline_ms, number):
                    break
                corrected = deadline_ms, number, entry[2]
                shard[entry[2]] = deadline_ms, number, corrected
                heapq.heapreplace(heap, corrected)
        heaps = [heap for heap in (self._heap, self._old_heap) if heap]
        return min(heaps, key=itemgetter(0)) if heaps else None

    def first(self) -> _Entry | None:
        """Return the earliest deadline with its number and key, or None if there is none."""
        heap = self._earliest_heap()
        return None if heap is None else heap[0]

    def next_ms(self) -> int | None:
        """Return the earliest deadline, or None if there is none."""
        first = self.first()
        return None if first is None else first[0]

    def pop_due(self, now_ms: int) -> tuple[Expiring, bytes] | None:
        """Remove the earliest deadline and return its kind and object name, or None if nothing is due."""
        heap = self._earliest_heap()
        if heap is None or heap[0][0] > now_ms:
            return None
        tag, name = key = heapq.heappop(heap)[2]
        del self._shard_of(name)[key]
        self.count -= 1
        return self._kinds[tag], name
