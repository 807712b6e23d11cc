"""A priority queue of object deadlines, such as TTLs, ordered by (deadline, number).

Invariants:
  1. Snapshots do not contain deadlines. Objects set them again when they are restored.
  2. An object has at most one deadline, and exactly one entry for it. A heap with lazy deletion would be a
     little faster, but a million stale entries behind one live entry would all be removed in one step.
  3. Deadlines are sharded by the hash of the name, so that no step has to resize a dict of all of them.
  4. Each entry is in the lane of its prefix, and `_heads` has the first entry of every lane.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, Final, Protocol, TypeAlias
from zlib import crc32

from raftcoord.machine.sharded_dict import BUCKET_MASK, make_shards
from raftcoord.machine.sizes import DEADLINE_BYTES
from raftcoord.machine.sorted_list import SortedList
from raftcoord.protocol.prefixes import top_prefix_of

_ObjectKey: TypeAlias = "tuple[str, bytes]"  # kind tag, object name
_Entry: TypeAlias = "tuple[int, int, _ObjectKey]"  # deadline, number
_UNCHARGED_TAGS: Final = frozenset({"tokens", "access"})  # their keys are not object names
_LANE_MASK: Final = 2**14 - 1


def lane_of(tag: str, name: bytes) -> int:
    """Return the lane of an object's timers: a hash of its prefix, as each key may have its own prefix."""
    return -1 if tag in _UNCHARGED_TAGS else crc32(top_prefix_of(name)) & _LANE_MASK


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

    Args:
        charges: where to charge each object for its entry; see `Context.charges`.

    Attributes:
        count: the number of objects that have a deadline.
    """

    __slots__ = ("_charges", "_heads", "_kinds", "_lanes", "_shards", "count")

    def __init__(self, charges: defaultdict[bytes, int]) -> None:
        self.count = 0
        self._charges = charges
        self._shards: tuple[dict[_ObjectKey, _Entry], ...] = make_shards()
        self._lanes: dict[int, SortedList[_Entry]] = {}
        self._heads: SortedList[tuple[_Entry, int]] = SortedList()  # with their lanes
        self._kinds: dict[str, Expiring] = {}

    def __repr__(self) -> str:
        return f"<Deadlines objects={self.count} next={self.next_ms()}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether every deadline belongs to an object that exists."""
        return all(name in self._kinds[tag].table for _, _, (tag, name) in self._entries)

    @property
    def _entries(self) -> Iterator[_Entry]:
        return (entry for entries in self._lanes.values() for entry in entries)

    def _shard_of(self, name: bytes) -> dict[_ObjectKey, _Entry]:
        return self._shards[crc32(name) & BUCKET_MASK]

    def all(self) -> list[tuple[_ObjectKey, int, int]]:
        """Return (key, deadline, number) for every object, sorted by key."""
        return sorted((key, deadline_ms, number) for deadline_ms, number, key in self._entries)

    def set(self, kind: Expiring, name: bytes, deadline_ms: int, number: int) -> None:
        """Set or replace an object's deadline. `number` breaks ties."""
        self._kinds[kind.tag] = kind
        key = kind.tag, name
        shard = self._shard_of(name)
        previous = shard.get(key)
        if previous is None:
            self.count += 1
            if kind.tag not in _UNCHARGED_TAGS:
                self._charges[name] += DEADLINE_BYTES
        elif previous[0] == deadline_ms and previous[1] == number:
            return
        else:
            self._remove(previous, lane_of(*key))
            key = previous[2]  # the shard keeps its first key, so share it
        entry = shard[key] = deadline_ms, number, key
        self._insert(entry, lane_of(*key))

    def _insert(self, entry: _Entry, lane: int) -> None:
        entries = self._lanes.get(lane)
        if entries is None:
            entries = self._lanes[lane] = SortedList()
            self._heads.add((entry, lane))
        elif entry < entries.first:
            self._heads.add((entry, lane))
            self._heads.discard((entries.first, lane))
        entries.add(entry)

    def _remove(self, entry: _Entry, lane: int) -> None:
        entries = self._lanes[lane]
        if entry is not entries.first:
            entries.discard(entry)
            return
        entries.pop_first()
        if entries:
            self._heads.add((entries.first, lane))
        else:
            del self._lanes[lane]
        self._heads.discard((entry, lane))

    def clear(self, kind: Expiring, name: bytes) -> None:
        """Remove an object's deadline, if it has one."""
        entry = self._shard_of(name).pop((kind.tag, name), None)
        if entry is not None:
            self._remove(entry, lane_of(kind.tag, name))
            self.count -= 1
            if kind.tag not in _UNCHARGED_TAGS:
                self._charges[name] -= DEADLINE_BYTES

    def first(self, lane: int | None = None) -> _Entry | None:
        """Return the earliest entry of one lane or of all lanes, or None if there is none."""
        if lane is None:
            return self._heads.first[0] if self.count else None
        return self._lanes[lane].first if lane in self._lanes else None

    def next_ms(self) -> int | None:
        """Return the earliest deadline, or None if there is none."""
        return self._heads.first[0][0] if self.count else None

    def due_lanes(self, now_ms: int) -> Iterator[tuple[int, int, _ObjectKey, int]]:
        """Yield (deadline - `now_ms`, number, key, lane) for each lane whose first entry is due, in order."""
        for (deadline_ms, number, key), lane in self._heads:
            if deadline_ms > now_ms:
                return
            yield deadline_ms - now_ms, number, key, lane

    def pop_due(self, now_ms: int, lane: int | None = None) -> tuple[Expiring, bytes] | None:
        """Remove `first(lane)` and return its kind and object name, or None if it is not due."""
        entry = self.first(lane)
        if entry is None or entry[0] > now_ms:
            return None
        tag, name = key = entry[2]
        self._remove(entry, self._heads.first[1] if lane is None else lane)
        del self._shard_of(name)[key]
        self.count -= 1
        if tag not in _UNCHARGED_TAGS:
            self._charges[name] -= DEADLINE_BYTES
        return self._kinds[tag], name
