"""The duration of work on a slow disk or a slow link.

A duration is computed in advance, for all the disk operations of an iteration or all the queued bytes of a
connection. Undoing the fault does not shorten it, so a slowdown must know when the world heals.

Invariants:
  1. From `healed_s` on, work proceeds at full speed, including work that is queued or in progress.
"""

import math
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Slowdown:
    """Makes work take `factor` times as long, until the world time `healed_s` at the latest."""

    factor: float
    healed_s: float = math.inf

    def stretch_s(self, usual_s: float, start_s: float) -> float:
        """Return the duration of work that starts at world time `start_s`, and usually takes `usual_s`."""
        slow_s = max(0.0, self.healed_s - start_s)
        if usual_s * self.factor <= slow_s:
            return usual_s * self.factor
        return slow_s + usual_s - slow_s / self.factor
