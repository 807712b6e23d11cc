"""The object table: objects by name in creation order, with an index for listing names in sorted order.

A packed name starts with its length, so byte order is meaningful only among names of equal length. The index
therefore has one sorted run per length, and `objects/store/listing.py` merges the runs.

Invariants:
  1. The index is not replicated state. It is derived from the names, and snapshots do not contain it.
  2. No step's cost grows with the table: at most `SORTED_AT_ONCE_MAX` names are indexed at a time.
  3. Every replica keeps the index current, so a listing is fast right after a failover. Only the latest
     `NEW_NAMES_MAX` names wait, because most locks are deleted while still new.
  4. Names from a snapshot go to a backlog that is indexed in the background, so they do not delay startup.
     So do the names that are created before that indexing starts, which is after the log has been replayed.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby
from typing import Final, TypeVar

from raftcoord.machine.sharded_dict import ShardedDict
from raftcoord.machine.sorted_list import SortedList

NEW_NAMES_MAX: Final = 500
SORTED_AT_ONCE_MAX: Final = 3000

_Object = TypeVar("_Object")


class Table(ShardedDict[_Object]):
    """Objects by packed name. Modify it only with `table[name] = …`, `del table[name]`, `pop` and `load`."""

    __slots__ = ("_backlog", "_is_deferring", "_new", "_sorted_by_length")

    def __init__(self) -> None:
        super().__init__()
        self._new: set[bytes] = set()
        self._backlog: list[bytes] = []  # may include deleted or re-created names
        self._is_deferring = False  # invariant 4
        self._sorted_by_length: dict[int, SortedList[bytes]] = {}

    def __setitem__(self, name: bytes, item: _Object) -> None:
        if self.put(name, item):
            self._new.add(name)
            if len(self._new) > NEW_NAMES_MAX:
                self._index_new_names()

    def load(self, objects: dict[bytes, _Object]) -> None:
        """Append objects from a snapshot, and leave their names to `index_backlog`."""
        self.extend(objects)
        self._backlog += objects
        self._is_deferring = True

    def pop(self, name: bytes) -> _Object:
        if name in self._new:
            self._new.remove(name)
        elif (names := self._sorted_by_length.get(len(name))) is not None:
            names.discard(name)
            if not names:
                del self._sorted_by_length[len(name)]
        return ShardedDict.pop(self, name)

    def __delitem__(self, name: bytes) -> None:
        self.pop(name)

    def _index(self, names: Iterable[bytes]) -> None:
        runs = self._sorted_by_length
        for length, group in groupby(sorted(names, key=len), len):
            if length not in runs:
                runs[length] = SortedList()
            runs[length].update(group)

    def _index_new_names(self) -> None:
        if self._is_deferring:
            self._backlog += self._new
        else:
            self._index(self._new)
        self._new.clear()

    def index_backlog(self) -> bool:
        """Index up to `SORTED_AT_ONCE_MAX` names from the backlog. Return False if it was already empty."""
        self._is_deferring = False
        names = self._backlog[-SORTED_AT_ONCE_MAX:]
        del self._backlog[-SORTED_AT_ONCE_MAX:]
        self._index(name for name in names if name in self and name not in self._new)
        return bool(names)

    def sorted_names(self) -> dict[int, SortedList[bytes]] | None:
        """Return the sorted runs by name length, or None if indexing is incomplete and needs another call."""
        self._index_new_names()
        self.index_backlog()
        return None if self._backlog else self._sorted_by_length
