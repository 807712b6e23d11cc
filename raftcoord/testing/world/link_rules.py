"""Latency, bandwidth and partitions of the links between hosts.

Invariants:
  1. Blocks are reference-counted: with overlapping faults, a direction reopens only when the last one ends.
"""

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from raftcoord.testing.world.slowdown import Slowdown

Direction = tuple[str, str]  # source host, target host

JITTER_RATIO: Final = 0.5  # the mean jitter, as a fraction of the latency
PACKET_S: Final = 0.02  # the transfer time of one packet on a thin link
RARE_DELAY: Final = (0.002, 0.03)  # latency spikes: probability, maximum extra delay in seconds


@dataclass(frozen=True, slots=True)
class LinkSpeed:
    """The latency and bandwidth of one direction of a link."""

    latency_s: float
    bytes_per_s: float = 50e6


class LinkRules:
    """The state of every link, separately for each direction.

    Args:
        speed_of: returns the fault-free speed from one host to another.
    """

    def __init__(self, rng: random.Random, speed_of: Callable[[str, str], LinkSpeed]) -> None:
        self._rng = rng
        self._speed_of = speed_of
        self._speeds: dict[Direction, LinkSpeed] = {}
        self._blocked: dict[Direction, int] = {}
        self._slow: dict[Direction, Slowdown] = {}
        self._thin: dict[Direction, Slowdown] = {}  # unlike `_slow`, leaves the latency unchanged
        self.on_open: Callable[[Direction], None] = lambda direction: None

    def __repr__(self) -> str:
        return f"<LinkRules blocked={self.blocked()} slow={len(self._slow)}>"

    def blocked(self) -> list[Direction]:
        """Return the blocked directions, sorted."""
        return sorted(self._blocked)

    def is_blocked(self, source: str, target: str) -> bool:
        """Whether traffic from `source` to `target` is blocked."""
        return (source, target) in self._blocked

    def block(self, directions: Iterable[Direction]) -> None:
        """Block these directions until a matching `unblock`."""
        for direction in directions:
            self._blocked[direction] = self._blocked.get(direction, 0) + 1

    def unblock(self, directions: Iterable[Direction]) -> None:
        """Undo one `block` of each of these directions."""
        for direction in directions:
            left = self._blocked.pop(direction) - 1
            if left:
                self._blocked[direction] = left
            else:
                self.on_open(direction)

    def slow_down(self, directions: Iterable[Direction], slowdown: Slowdown | None) -> None:
        """Stretch latency and transfer time in these directions; None restores them."""
        for direction in directions:
            if slowdown is None:
                self._slow.pop(direction, None)
            else:
                self._slow[direction] = slowdown

    def throttle(self, directions: Iterable[Direction], bytes_per_s: float, until_s: float) -> None:
        """Make these directions *thin* until world time `until_s`: they deliver data packet by packet."""
        for direction in directions:
            self._thin[direction] = Slowdown(self._speed(direction).bytes_per_s / bytes_per_s, until_s)

    def packet_bytes(self, direction: Direction, now: float) -> int:
        """Return the size of the pieces in which a thin link delivers data; 0 for any other link."""
        thin = self._thin.get(direction)
        if thin is None or now >= thin.healed_s:
            return 0
        return max(1, round(PACKET_S * self._speed(direction).bytes_per_s / thin.factor))

    def set_speed(self, directions: Iterable[Direction], speed: LinkSpeed) -> None:
        """Set the fault-free speed of these directions."""
        self._speeds.update(dict.fromkeys(directions, speed))

    def _speed(self, direction: Direction) -> LinkSpeed:
        speed = self._speeds.get(direction)
        if speed is None:
            speed = self._speeds[direction] = self._speed_of(*direction)
        return speed

    def transfer_s(self, source: str, target: str, size_bytes: int, start_s: float) -> float:
        """Return the time to transmit `size_bytes` at the link's bandwidth, from world time `start_s`."""
        direction = (source, target)
        usual_s = size_bytes / self._speed(direction).bytes_per_s
        if (thin := self._thin.get(direction)) is not None:
            usual_s = thin.stretch_s(usual_s, start_s)
        return self._stretch_s(direction, usual_s, start_s)

    def delay_s(self, source: str, target: str, start_s: float) -> float:
        """Draw a one-way latency from world time `start_s`, including jitter and occasional spikes."""
        direction = (source, target)
        rng = self._rng
        delay_s = self._speed(direction).latency_s * (1 + 2 * JITTER_RATIO * rng.random())
        if rng.random() < RARE_DELAY[0]:
            delay_s += rng.random() * RARE_DELAY[1]
        return self._stretch_s(direction, delay_s, start_s)

    def _stretch_s(self, direction: Direction, usual_s: float, start_s: float) -> float:
        slowdown = self._slow.get(direction)
        return usual_s if slowdown is None else slowdown.stretch_s(usual_s, start_s)
