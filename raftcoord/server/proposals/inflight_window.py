"""How many batches a leader has on their way to the followers: as many as pay.

If the followers stand in other zones, a batch is away for much longer than the leader works for it. Then the
next one leaves meanwhile, and writes need not wait for the batch before theirs. If all are near, that would
only make batches smaller, and each of them costs about the same. So the time in flight is compared with the
work, both as they were lately.
"""

from __future__ import annotations

from typing import Final

BATCHES_IN_FLIGHT_MAX: Final = 8  # as many appends as a follower is sent without an answer
FLIGHT_TO_WORK_RATIO: Final = 1.3  # times the work for a batch, for each further one
_EWMA_WEIGHT: Final = 1 / 16  # of the newest batch


class InflightWindow:
    """The number of batches that may be in flight.

    Attributes:
        width: that number.
    """

    __slots__ = ("_flight_s", "_work_s", "width")

    def __init__(self) -> None:
        self.width = 1
        self._flight_s = self._work_s = 0.0

    def __repr__(self) -> str:
        return f"<InflightWindow width={self.width} flight={self._flight_s:.5f} work={self._work_s:.5f}>"

    def observe(self, flight_s: float, work_s: float) -> None:
        """A batch was away for so long, and the leader has worked so long since the one before."""
        self._flight_s += _EWMA_WEIGHT * (flight_s - self._flight_s)
        self._work_s += _EWMA_WEIGHT * (work_s - self._work_s)
        useful_width = self._flight_s / (FLIGHT_TO_WORK_RATIO * self._work_s) if self._work_s else 1.0
        self.width = max(1, min(BATCHES_IN_FLIGHT_MAX, int(useful_width)))
