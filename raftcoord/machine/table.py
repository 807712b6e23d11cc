"""A table of objects that can also be read in the order of their names.

A packed name begins with its length. So names are in order only among those that are equally long, and there
is a run for each length. Whoever wants another order merges runs (`objects/store/listing.py`).

Invariants:
  1. The order is no state: it follows from the names in the table, and no snapshot contains it.
  2. No step takes longer for a larger table: at most `SORTED_AT_ONCE_MAX` names are put in order at a time.
  3. A name is new, or in the backlog, or in a run: the first two cost hardly anything. They are put in order
     once somebody asks for that, or if the backlog has more names that are gone than others. Most locks are
     gone while they are new.
"""

from __future__ import annotations

from typing import Any, Final, TypeVar

from raftcoord.machine.sorted_list import SortedList

NEW_NAMES_MAX: Final = 500
SORTED_AT_ONCE_MAX: Final = 1000

_Object = TypeVar("_Object")


class Table(dict[bytes, _Object]):
    """Objects by name. They come and go only as `table[name] = …`, `del table[name]` and `pop(name)`."""

    __slots__ = ("_backlog", "_is_listed", "_new", "_sorted_by_length")

    def __init__(self) -> None:
        super().__init__()
        self._new: set[bytes] = set()
        self._backlog: list[bytes] = []  # also names that are gone, or there again
        self._sorted_by_length: dict[int, SortedList[bytes]] = {}  # by the length of the packed names
        self._is_listed = False  # whether somebody has asked for the order

    def __setitem__(self, name: bytes, item: _Object) -> None:
        is_new = name not in self
        super().__setitem__(name, item)
        if is_new:
            self._new.add(name)
            if len(self._new) > NEW_NAMES_MAX:
                self._flush_new_names()

    load = dict.__setitem__  # as `table[name] = …`, for many objects; `loaded` must follow

    def finish_load(self) -> None:
        """All objects are there that the table has in the beginning: put off the order of their names."""
        self._new.clear()
        self._backlog = list(self)

    def __delitem__(self, name: bytes) -> None:
        super().__delitem__(name)
        self._unindex(name)

    def pop(self, name: bytes, *default: Any) -> Any:
        """Remove an object and return it."""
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
        """Put some names of the backlog in order."""
        backlog = self._backlog
        for _ in range(min(len(backlog), SORTED_AT_ONCE_MAX)):
            name = backlog.pop()
            if name in self and name not in self._new:
                names = self._sorted_by_length.get(len(name))
                if names is None:
                    names = self._sorted_by_length[len(name)] = SortedList()
                names.add(name)

    def sorted_names(self) -> dict[int, SortedList[bytes]] | None:
        """Return all names in order, by the length of the packed names; None: ask again, some are not yet."""
        self._is_listed = True
        self._flush_new_names()
        return None if self._backlog else self._sorted_by_length
