"""The recent fsync latency of this replica's disk, at the 80th percentile.

The median would miss a throttled volume that stalls on every third sync, although that slows writes as much.
"""

from collections import deque
from itertools import accumulate
from typing import Final

from raftcoord.runtime.histogram import Histogram

SYNCS_MIN: Final = 10
WINDOW_S: Final = 10.0
STALLS_IGNORED: Final = 5  # among ten samples, three stalls would otherwise decide the percentile
_OVERFLOW_BUCKET_MS: Final = 5000  # reported for syncs above the last bucket bound


class FsyncLatency:
    """The p80 latency over the last `WINDOW_S`, extended if necessary to cover `SYNCS_MIN` syncs.

    Attributes:
        sync_ms: the upper bound of the histogram bucket that holds the percentile; 0 until there are enough
            syncs.
    """

    def __init__(self) -> None:
        self._samples: deque[tuple[float, list[int]]] = deque()  # time, cumulative bucket counts
        self.sync_ms = 0

    def __repr__(self) -> str:
        return f"<FsyncLatency sync_ms={self.sync_ms}>"

    def sample(self, now: float, syncs: Histogram) -> None:
        """Update the percentile from the cumulative histogram of sync durations."""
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
        if (window_total := sum(window_counts)) >= SYNCS_MIN:
            rank = window_total - max(window_total // 5, STALLS_IGNORED)
            bounds = (*(round(1000 * bound) or 1 for bound in syncs.bounds), _OVERFLOW_BUCKET_MS)
            cumulative = accumulate(window_counts)
            self.sync_ms = next(
                bound for bound, count in zip(bounds, cumulative, strict=True) if count >= rank
            )
