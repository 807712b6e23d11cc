"""What befalls hosts and links for a while, and how it ends.

Invariants:
  1. An accident changes hosts, links and disks only; no code of replicas or programs is touched.
  2. After `heal` nothing is wrong any more, whatever was under way.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from raftcoord.testing.world.link_rules import Direction
from raftcoord.testing.world.world import World


class ActiveFaults:
    """All that is wrong in a world at this moment."""

    def __init__(self, world: World[Any]) -> None:
        self._scheduler, self._rules = world.scheduler, world.network.rules
        self._undo: dict[int, Callable[[], None]] = {}
        self._count = 0
        self._is_healed = False

    def heal(self) -> None:
        """End everything that is wrong."""
        self._is_healed = True
        for number in list(self._undo):
            self._end(number)

    def later(self, delay_s: float, action: Callable[[], None]) -> None:
        """Let the next part of an accident happen, unless everything was healed meanwhile."""
        self._scheduler.after(delay_s, lambda: None if self._is_healed else action())

    def until(self, duration_ms: int, undo: Callable[[], None]) -> None:
        """Undo an accident after a while, or when everything is healed."""
        self._count += 1
        number = self._count
        self._undo[number] = undo
        self._scheduler.after(duration_ms / 1000, self._end, number)

    def _end(self, number: int) -> None:
        undo = self._undo.pop(number, None)
        if undo is not None:
            undo()

    def block(self, directions: list[Direction], duration_ms: int) -> None:
        """Let nothing through in these directions."""
        self._rules.block(directions)
        self.until(duration_ms, lambda: self._rules.unblock(directions))

    def slow_down(self, directions: list[Direction], factor: float, duration_ms: int) -> None:
        """Let all take so many times as long in these directions."""
        self._rules.slow_down(directions, factor)
        self.until(duration_ms, lambda: self._rules.slow_down(directions, 1))


def both_directions(some: Iterable[str], others: Iterable[str]) -> list[Direction]:
    """Return the directions between some hosts and others."""
    others = list(others)
    return [pair for one in some for other in others for pair in ((one, other), (other, one))]
