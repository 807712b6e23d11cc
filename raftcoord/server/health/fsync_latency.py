"""How long the disk of this replica takes to store a write in these moments."""

from __future__ import annotations

from collections import deque
from itertools import accumulate
from typing import Final

from raftcoord.runtime.histogram import Histogram

SYNCS_MIN: Final = 10
WINDOW_S: Final = 10.0
_OVERFLOW_BUCKET_MS: Final = 5000  # for what is above the last bound


class FsyncLatency:
    """The median of the newest syncs: those of the last `WINDOW_S`, or `SYNCS_MIN` if there were fewer.

    Attributes:
        sync_ms: half of them took no longer than this bound of the histogram; 0 if there were too few.
    """

    def __init__(self) -> None:
        self._samples: deque[tuple[float, list[int]]] = deque()  # when, and the counts until then
        self.sync_ms = 0

    def __repr__(self) -> str:
        return f"<FsyncLatency sync_ms={self.sync_ms}>"

    def sample(self, now: float, syncs: Histogram) -> None:
        """Take note of the syncs until now; they are only ever counted up."""
        samples, counts = self._samples, list(syncs.counts)
        total = sum(counts)
        if samples and total == sum(samples[-1][1]):
            return  # nobody writes, and there is nothing to remember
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
