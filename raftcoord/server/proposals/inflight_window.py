"""Adaptive pipelining: decides how many batches the leader keeps in flight.

With followers in other zones, a batch spends much longer in flight than the leader spends processing it.
Sending the next batch early then saves writes from waiting for the previous one. With nearby followers,
pipelining would only make batches smaller, and every batch costs about the same. So the window follows the
ratio of flight time to processing time, both as moving averages.
"""

from typing import Final

BATCHES_IN_FLIGHT_MAX: Final = 8  # the number of unacknowledged appends that a follower may have
FLIGHT_TO_WORK_RATIO: Final = 1.3  # flight time needed per batch in the window, in units of processing time
_EWMA_WEIGHT: Final = 1 / 16  # weight of the newest sample


class InflightWindow:
    """The pipelining window.

    Attributes:
        width: the number of batches that may be in flight.
    """

    __slots__ = ("_flight_s", "_work_s", "width")

    def __init__(self) -> None:
        self.width = 1
        self._flight_s = self._work_s = 0.0

    def __repr__(self) -> str:
        return f"<InflightWindow width={self.width} flight={self._flight_s:.5f} work={self._work_s:.5f}>"

    def observe(self, flight_s: float, work_s: float) -> None:
        """Update the width from a batch's flight time and the leader's busy time since the previous batch."""
        self._flight_s += _EWMA_WEIGHT * (flight_s - self._flight_s)
        self._work_s += _EWMA_WEIGHT * (work_s - self._work_s)
        useful_width = self._flight_s / (FLIGHT_TO_WORK_RATIO * self._work_s) if self._work_s else 1.0
        self.width = max(1, min(BATCHES_IN_FLIGHT_MAX, int(useful_width)))
