"""The recent median fsync latency of this replica's disk."""

from __future__ import annotations

from collections import deque
from itertools import accumulate
from typing import Final

from raftcoord.runtime.histogram import Histogram

SYNCS_MIN: Final = 10
WINDOW_S: Final = 10.0
_OVERFLOW_BUCKET_MS: Final = 5000  # reported for syncs above the last bucket bound


class FsyncLatency:
    """The median latency over the last `WINDOW_S`, extended if necessary to cover `SYNCS_MIN` syncs.

    Attributes:
        sync_ms: the upper bound of the histogram bucket that holds the median; 0 until there are enough
            syncs.
    """

    def __init__(self) -> None:
        self._samples: deque[tuple[float, list[int]]] = deque()  # time, cumulative bucket counts
        self.sync_ms = 0

    def __repr__(self) -> str:
        return f"<FsyncLatency sync_ms={self.sync_ms}>"

    def sample(self, now: float, syncs: Histogram) -> None:
        """Update the median from the cumulative histogram of sync durations."""
        samples, counts = self._samples, list(syncs.counts)
        total = sum(counts)
        if samples and total == sum(samples[-1][1]):
            return  # no syncs since the last sample
        samples.append((now, counts))
        while (
            len(samples) > 2 and now - samples[1][0] >= WINDOW_S and total - sum(samples[1][1]) >= SYNCS_MIN
        ):
            samples.popleft()
        window_counts = [count - before for count, before in zip(counts, samples[0][1], strict=True)]
        if sum(window_counts) >= SYNCS_MIN:
            bounds = (*(round(1000 * bound) or 1 for bound in syncs.bounds), _OVERFLOW_BUCKET_MS)
            cumulative = accumulate(window_counts)
            self.sync_ms = next(
                bound
                for bound, count in zip(bounds, cumulative, strict=True)
                if 2 * count >= sum(window_counts)
            )
