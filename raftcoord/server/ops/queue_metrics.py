"""Depth and idle time of the queues in `metrics_queues`, which show whether consumers keep up."""

from __future__ import annotations

from typing import NamedTuple

from raftcoord.machine import Machine
from raftcoord.protocol.values import pack_name
from raftcoord.runtime.clock import Clock


class QueueSample(NamedTuple):
    """One sample of a queue.

    Attributes:
        idle_s: how long items have waited without any being taken; 0 if the queue is empty.
    """

    name: str
    items: int
    idle_s: float


class WatchedQueues:
    """Derives idle times by comparing successive samples, so that the replicated state needs no timestamps.

    Args:
        names: comma-separated queue names. "shop/jobs" also matches the queue "jobs" in the namespace "shop".
    """

    def __init__(self, names: str, machine: Machine, clock: Clock) -> None:
        self._machine, self._clock = machine, clock
        self._keys = {name: _keys_of(name) for part in names.split(",") if (name := part.strip())}
        self._last_progress: dict[str, tuple[int, float]] = {}  # items taken, and when that last changed

    def __repr__(self) -> str:
        return f"<WatchedQueues {list(self._keys)}>"

    def collect(self) -> list[QueueSample]:
        """Sample all watched queues."""
        now, samples = self._clock.now(), []
        for name, keys in self._keys.items():
            stats = [self._machine.queue_stats(key) for key in keys]
            items, taken = sum(size for size, _ in stats), sum(count for _, count in stats)
            previous = self._last_progress.get(name)
            if previous is None or previous[0] != taken or not items:
                self._last_progress[name] = taken, now
            samples.append(QueueSample(name, items, now - self._last_progress[name][1]))
        return samples


def _keys_of(name: str) -> list[bytes]:
    splits = [(name[:index], name[index + 1 :]) for index, character in enumerate(name) if character == "/"]
    return [pack_name(name), *(pack_name(split) for split in splits)]
