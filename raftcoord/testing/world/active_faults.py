"""Temporary faults of hosts and links, and their recovery.

Invariants:
  1. A fault affects only hosts, links and disks, never the code of replicas or programs.
  2. After `heal`, no fault is active and no pending step of a fault runs.
"""

import math
from collections.abc import Callable, Iterable
from typing import Any

from raftcoord.testing.world.disk import HostDisk
from raftcoord.testing.world.link_rules import Direction
from raftcoord.testing.world.slowdown import Slowdown
from raftcoord.testing.world.world import World


class ActiveFaults:
    """Tracks the active faults of a world, and how to undo each.

    Args:
        healed_s: the world time at which `heal` will be called, if that is known.
    """

    def __init__(self, world: World[Any], healed_s: float = math.inf) -> None:
        self._healed_s = healed_s
        self._scheduler, self._rules = world.scheduler, world.network.rules
        self._undo: dict[int, Callable[[], None]] = {}
        self._count = 0
        self._is_healed = False

    def heal(self) -> None:
        """End all active faults."""
        self._is_healed = True
        for number in list(self._undo):
            self._end(number)

    def later(self, delay_s: float, action: Callable[[], None]) -> None:
        """Schedule the next step of a fault. The step is skipped if `heal` is called first."""
        self._scheduler.after(delay_s, lambda: None if self._is_healed else action())

    def until(self, duration_ms: int, undo: Callable[[], None]) -> None:
        """Call `undo` after `duration_ms`, or when `heal` is called, whichever comes first."""
        self._count += 1
        number = self._count
        self._undo[number] = undo
        self._scheduler.after(duration_ms / 1000, self._end, number)

    def _end(self, number: int) -> None:
        undo = self._undo.pop(number, None)
        if undo is not None:
            undo()

    def block(self, directions: list[Direction], duration_ms: int) -> None:
        """Block all traffic in these directions for `duration_ms`."""
        self._rules.block(directions)
        self.until(duration_ms, lambda: self._rules.unblock(directions))

    def slow_down(self, directions: list[Direction], factor: float, duration_ms: int) -> None:
        """Multiply latency and transfer time in these directions by `factor` for `duration_ms`."""
        self._rules.slow_down(directions, Slowdown(factor, self._healed_s))
        self.until(duration_ms, lambda: self._rules.slow_down(directions, None))

    def slow_down_disk(self, disk: HostDisk, factor: float, duration_ms: int) -> None:
        """Multiply the duration of the disk's operations by `factor` for `duration_ms`."""
        disk.slowdown = Slowdown(factor, self._healed_s)
        self.until(duration_ms, lambda: setattr(disk, "slowdown", None))


def both_directions(some: Iterable[str], others: Iterable[str]) -> list[Direction]:
    """Return both directions of every link between two groups of hosts."""
    others = list(others)
    return [pair for one in some for other in others for pair in ((one, other), (other, one))]
