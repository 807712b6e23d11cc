"""A priority queue of object deadlines, such as TTLs, ordered by (deadline, number).

Invariants:
  1. Snapshots do not contain deadlines. Objects set them again when they are restored.
  2. An object has at most one deadline, and exactly one entry for it. A heap with lazy deletion would be a
     little faster, but a million stale entries behind one live entry would all be removed in one step.
  3. Deadlines are sharded by the hash of the name, so that no step has to resize a dict of all of them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Any, Final, Protocol, TypeAlias
from zlib import crc32

from raftcoord.machine.sharded_dict import BUCKET_MASK, make_shards
from raftcoord.machine.sizes import DEADLINE_BYTES
from raftcoord.machine.sorted_list import SortedList

_ObjectKey: TypeAlias = "tuple[str, bytes]"  # kind tag, object name
_Entry: TypeAlias = "tuple[int, int, _ObjectKey]"  # deadline, number
_UNCHARGED_TAGS: Final = frozenset({"tokens", "access"})  # their keys are not object names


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

    __slots__ = ("_charges", "_entries", "_kinds", "_shards", "count")

    def __init__(self, charges: defaultdict[bytes, int]) -> None:
        self.count = 0
        self._charges = charges
        self._shards: tuple[dict[_ObjectKey, _Entry], ...] = make_shards()
        self._entries: SortedList[_Entry] = SortedList()
        self._kinds: dict[str, Expiring] = {}

    def __repr__(self) -> str:
        return f"<Deadlines objects={self.count} next={self.next_ms()}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether every deadline belongs to an object that exists."""
        return all(name in self._kinds[tag].table for _, _, (tag, name) in self._entries)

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
            self._entries.discard(previous)
            key = previous[2]  # the shard keeps its first key, so share it
        entry = shard[key] = deadline_ms, number, key
        self._entries.add(entry)

    def clear(self, kind: Expiring, name: bytes) -> None:
        """Remove an object's deadline, if it has one."""
        entry = self._shard_of(name).pop((kind.tag, name), None)
        if entry is not None:
            self._entries.discard(entry)
            self.count -= 1
            if kind.tag not in _UNCHARGED_TAGS:
                self._charges[name] -= DEADLINE_BYTES

    def first(self) -> _Entry | None:
        """Return the earliest deadline with its number and key, or None if there is none."""
        return self._entries.first if self.count else None

    def next_ms(self) -> int | None:
        """Return the earliest deadline, or None if there is none."""
        return self._entries.first[0] if self.count else None

    def pop_due(self, now_ms: int) -> tuple[Expiring, bytes] | None:
        """Remove the earliest deadline and return its kind and object name, or None if nothing is due."""
        if not self.count or self._entries.first[0] > now_ms:
            return None
        tag, name = key = self._entries.pop_first()[2]
        del self._shard_of(name)[key]
        self.count -= 1
        if tag not in _UNCHARGED_TAGS:
            self._charges[name] -= DEADLINE_BYTES
        return self._kinds[tag], name
