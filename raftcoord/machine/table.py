"""The object table: objects by name in creation order, with an index for listing names in sorted order.

A packed name starts with its length, so byte order is meaningful only among names of equal length. The index
therefore has one sorted run per length, and `objects/store/listing.py` merges the runs.

Invariants:
  1. The index is not replicated state. It is derived from the names, and snapshots do not contain it.
  2. No step's cost grows with the table: at most `SORTED_AT_ONCE_MAX` names are inserted at a time, and
     `bulk_index.py` bounds its own steps.
  3. Every replica keeps the index current, so a listing is fast right after a failover. Only the latest
     `NEW_NAMES_MAX` names wait, because most locks are deleted while still new.
  4. After a snapshot is loaded, the index is built in bulk in the background, so it does not delay startup.
     The build starts after the log has been replayed, from the names that the table has then.
  5. Only the bulk build changes the index while it runs. Names that are created or deleted meanwhile go to a
     backlog, and are checked against the table afterwards.
"""

from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Final, TypeVar

from raftcoord.machine.bulk_index import NameIndex, build_index
from raftcoord.machine.sharded_dict import ShardedDict
from raftcoord.machine.sorted_list import SortedList

NEW_NAMES_MAX: Final = 500
SORTED_AT_ONCE_MAX: Final = 3000

_Object = TypeVar("_Object")


class Table(ShardedDict[_Object]):
    """Objects by packed name. Modify it only with `table[name] = …`, `del table[name]`, `pop` and `load`."""

    __slots__ = ("_backlog", "_build", "_is_deferring", "_new", "_sorted_by_length")

    def __init__(self) -> None:
        super().__init__()
        self._new: set[bytes] = set()  # not in the index yet
        self._is_deferring = False  # whether a bulk build is due (invariant 4)
        self._build: Iterator[bool] | None = None  # the steps of the running bulk build
        self._backlog: list[bytes] = []  # invariant 5
        self._sorted_by_length: NameIndex = {}

    def __setitem__(self, name: bytes, item: _Object) -> None:
        if self.put(name, item):
            self._new.add(name)
            if len(self._new) > NEW_NAMES_MAX:
                self._index_new_names()

    def load(self, objects: dict[bytes, _Object]) -> None:
        """Append objects from a snapshot, and leave their names to `index_backlog`."""
        self.extend(objects)
        self._is_deferring = True

    def pop(self, name: bytes) -> _Object:
        if name in self._new:
            self._new.remove(name)
        elif self._build is not None:
            self._backlog.append(name)
        else:
            self._unindex(name)
        return ShardedDict.pop(self, name)

    def __delitem__(self, name: bytes) -> None:
        self.pop(name)

    def _index(self, names: Iterable[bytes]) -> None:
        runs = self._sorted_by_length
        for length, group in groupby(sorted(names, key=len), len):
            if length not in runs:
                runs[length] = SortedList()
            runs[length].update(group)

    def _unindex(self, name: bytes) -> None:
        if (names := self._sorted_by_length.get(len(name))) is not None:
            names.discard(name)
            if not names:
                del self._sorted_by_length[len(name)]

    def _index_new_names(self) -> None:
        if self._build is not None:
            self._backlog += self._new
        elif not self._is_deferring:
            self._index(self._new)
        self._new.clear()

    def index_backlog(self) -> bool:
        """Do one step of the bulk build, or of the backlog after it. Return False if there was no work."""
        if self._is_deferring:
            self._is_deferring = False
            self._new.clear()
            self._sorted_by_length = {}
            self._build = build_index(self._sorted_by_length, self.key_parts())
        if self._build is not None:
            if not next(self._build, False):
                self._build = None
            return True
        if not self._backlog:
            return False
        present = []
        for name in self._backlog[-SORTED_AT_ONCE_MAX:]:
            # A name that was deleted and re-created must leave the index while it is new, or a second
            # deletion would leave it there.
            if name in self and name not in self._new:
                present.append(name)
            else:
                self._unindex(name)
        del self._backlog[-SORTED_AT_ONCE_MAX:]
        self._index(present)
        return True

    def sorted_names(self) -> NameIndex | None:
        """Return the sorted runs by name length, or None if indexing is incomplete and needs another call."""
        self._index_new_names()
        self.index_backlog()
        return None if self._build is not None or self._backlog else self._sorted_by_length
