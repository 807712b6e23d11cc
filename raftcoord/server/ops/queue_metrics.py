"""The queues of which `/metrics` tells whether workers keep up. The settings name them."""

from __future__ import annotations

from typing import NamedTuple

from raftcoord.machine import Machine
from raftcoord.protocol.values import pack_name
from raftcoord.runtime.clock import Clock


class SeenQueue(NamedTuple):
    """One queue at one moment.

    Attributes:
        idle_s: for how long items have waited without one being taken; 0 if none waits.
    """

    name: str
    items: int
    idle_s: float


class WatchedQueues:
    """Compares each look with the one before, so that queues need not know the time.

    Args:
        names: separated by commas. "shop/jobs" is also the queue "jobs" in the namespace "shop".
    """

    def __init__(self, names: str, machine: Machine, clock: Clock) -> None:
        self._machine, self._clock = machine, clock
        self._keys = {name: _keys_of(name) for part in names.split(",") if (name := part.strip())}
        self._moved: dict[str, tuple[int, float]] = {}  # how often items were taken, and since when

    def __repr__(self) -> str:
        return f"<WatchedQueues {list(self._keys)}>"

    def look(self) -> list[SeenQueue]:
        """Return the present state of all of them."""
        now, found = self._clock.now(), []
        for name, keys in self._keys.items():
            seen = [self._machine.queue(key) for key in keys]
            items, taken = sum(size for size, _ in seen), sum(count for _, count in seen)
            before = self._moved.get(name)
            if before is None or before[0] != taken or not items:
                self._moved[name] = taken, now
            found.append(SeenQueue(name, items, now - self._moved[name][1]))
        return found


def _keys_of(name: str) -> list[bytes]:
    splits = [(name[:place], name[place + 1 :]) for place, letter in enumerate(name) if letter == "/"]
    return [pack_name(name), *(pack_name(split) for split in splits)]
