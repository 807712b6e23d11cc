"""The history of variable changes from which a replica serves prefix watches.

It is not replicated state: each replica remembers only what it has applied since it started. A watcher that
asks for older changes is told that they are unavailable, and lists its prefix again.

There are two levels. The global history has the latest changes of all variables, so a busy store overwrites
it within seconds. A prefix that has been queried also gets its own history.

Invariants:
  1. A history holds every change above its `complete_from`.
  2. Once a query has found no changes, writes outside its prefix neither slow it down nor make it fail. This
     holds for the `WATCHED_PREFIXES_MAX` most recently queried prefixes.
  3. The prefix histories together hold at most `CHANGES_MAX` changes. The oldest change is dropped first.
"""

from collections import OrderedDict, deque
from collections.abc import Iterator
from typing import Final

import msgspec

from raftcoord.protocol.prefixes import prefix_key, prefix_keys_of

CHANGES_MAX: Final = 10_000
WATCHED_PREFIXES_MAX: Final = 30_000


class _PrefixHistory(msgspec.Struct):
    """The (number, name) of each change under one prefix, oldest first."""

    complete_from: int
    changes: deque[tuple[int, bytes]] = msgspec.field(default_factory=deque)


class RecentChanges:
    """The global history and the prefix histories of one replica."""

    __slots__ = ("_changes", "_eviction_order", "_start_number", "_watched")

    def __init__(self) -> None:
        self._changes: deque[tuple[int, bytes]] = deque(maxlen=CHANGES_MAX)
        self._start_number = 0
        self._watched: OrderedDict[bytes, _PrefixHistory] = OrderedDict()  # least recently queried first
        self._eviction_order: deque[_PrefixHistory] = deque()  # one item per change in a prefix history

    def reset(self, number: int) -> None:
        """Mark the changes up to `number` as unknown."""
        self._start_number = number
        self._watched.clear()
        self._eviction_order.clear()

    def record(self, number: int, name: bytes) -> None:
        """Record that a variable was set or deleted."""
        change = number, name
        self._changes.append(change)
        if not self._watched:
            return
        for key in prefix_keys_of(name):
            if key in self._watched:
                history = self._watched[key]
                history.changes.append(change)
                self._eviction_order.append(history)
                if len(self._eviction_order) > CHANGES_MAX:
                    oldest = self._eviction_order.popleft()
                    oldest.complete_from, _ = oldest.changes.popleft()

    @property
    def complete_from(self) -> int:
        """The number above which the global history is complete."""
        is_full = len(self._changes) == self._changes.maxlen
        return max(self._start_number, self._changes[0][0]) if is_full else self._start_number

    def names_since(self, seen: int, namespace: bytes | None, prefix: str) -> dict[bytes, int] | None:
        """Return the latest change after `seen` of each name under a prefix, newest first.

        Returns None if the history does not reach back that far.
        """
        key = prefix_key(namespace, prefix)
        history = self._history_of(key)
        if seen >= history.complete_from:
            return _latest_changes(reversed(history.changes), seen, b"")
        if seen < self.complete_from:
            return None
        candidates = _latest_changes(reversed(self._changes), seen, prefix.encode())
        found = {name: number for name, number in candidates.items() if key in prefix_keys_of(name)}
        if not found:
            history.complete_from = seen  # invariant 2
        return found

    def _history_of(self, key: bytes) -> _PrefixHistory:
        """Return the history of a prefix, starting one if there is none."""
        if key in self._watched:
            self._watched.move_to_end(key)
        else:
            if len(self._watched) >= WATCHED_PREFIXES_MAX:
                self._watched.popitem(last=False)
            latest = self._changes[-1][0] if self._changes else 0
            self._watched[key] = _PrefixHistory(max(latest, self._start_number))
        return self._watched[key]


def _latest_changes(newest_first: Iterator[tuple[int, bytes]], seen: int, part: bytes) -> dict[bytes, int]:
    """Return the latest change after `seen` of each name that contains `part`."""
    found: dict[bytes, int] = {}
    for number, name in newest_first:
        if number <= seen:
            break
        if part in name and name not in found:
            found[name] = number
    return found
