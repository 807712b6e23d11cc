"""The object table: a dict with a lazily built index for listing names in order.

A packed name starts with its length, so byte order is meaningful only among names of equal length. The index
therefore has one sorted run per length, and `objects/store/listing.py` merges the runs.

Invariants:
  1. The index is not replicated state. It is derived from the names, and snapshots do not contain it.
  2. No step's cost grows with the table: at most `SORTED_AT_ONCE_MAX` names are indexed at a time.
  3. A name is either new, in the backlog or in a run, and the first two are nearly free. Names are indexed
     only once the table has been listed, or when most of the backlog is deleted names. Most locks are deleted
     while still new.
"""

from __future__ import annotations

from typing import Any, Final, TypeVar

from raftcoord.machine.sorted_list import SortedList

NEW_NAMES_MAX: Final = 500
SORTED_AT_ONCE_MAX: Final = 1000

_Object = TypeVar("_Object")


class Table(dict[bytes, _Object]):
    """Objects by packed name. Modify it only with `table[name] = …`, `del table[name]` and `pop(name)`."""

    __slots__ = ("_backlog", "_is_listed", "_new", "_sorted_by_length")

    def __init__(self) -> None:
        super().__init__()
        self._new: set[bytes] = set()
        self._backlog: list[bytes] = []  # may include deleted or re-created names
        self._sorted_by_length: dict[int, SortedList[bytes]] = {}
        self._is_listed = False  # whether `sorted_names` has ever been called

    def __setitem__(self, name: bytes, item: _Object) -> None:
        is_new = name not in self
        super().__setitem__(name, item)
        if is_new:
            self._new.add(name)
            if len(self._new) > NEW_NAMES_MAX:
                self._flush_new_names()

    load = dict.__setitem__  # bulk insertion that bypasses the index; call `finish_load` afterwards

    def finish_load(self) -> None:
        """Finish a bulk load by putting every name in the backlog, to be indexed later."""
        self._new.clear()
        self._backlog = list(self)

    def __delitem__(self, name: bytes) -> None:
        super().__delitem__(name)
        self._unindex(name)

    def pop(self, name: bytes, *default: Any) -> Any:
        """Remove and return an object."""
        if name in self:
            self._unindex(name)
        return super().pop(name, *default)

    def _unindex(self, name: bytes) -> None:
        if name in self._new:
            self._new.remove(name)
            return
        names = self._sorted_by_length.get(len(name))
        if names is not None:
            names.discard(name)
            if not names:
                del self._sorted_by_length[len(name)]

    def _flush_new_names(self) -> None:
        self._backlog += self._new
        self._new.clear()
        if self._is_listed or len(self._backlog) > 2 * len(self) + SORTED_AT_ONCE_MAX:
            self._sort_backlog()

    def _sort_backlog(self) -> None:
        """Move up to `SORTED_AT_ONCE_MAX` names from the backlog to the index."""
        backlog = self._backlog
        for _ in range(min(len(backlog), SORTED_AT_ONCE_MAX)):
            name = backlog.pop()
            if name in self and name not in self._new:
                names = self._sorted_by_length.get(len(name))
                if names is None:
                    names = self._sorted_by_length[len(name)] = SortedList()
                names.add(name)

    def sorted_names(self) -> dict[int, SortedList[bytes]] | None:
        """Return the sorted runs by name length, or None if indexing is incomplete and needs another call."""
        self._is_listed = True
        self._flush_new_names()
        return None if self._backlog else self._sorted_by_length
