"""Detects a leader whose commits are much slower than usual, for example from a slow CPU or packet loss.

It judges the mean, because packet loss delays only a few commits, but each by a retransmission timeout.
The result is only a warning, because overload and WAN latency would slow any other leader too.

Invariants:
  1. A single stall is not reported: `SLOW_WINDOWS_MIN` consecutive windows must be slow.
  2. Slow windows do not raise the usual latency until they have lasted for `HISTORY_WINDOWS`. A window above
     the ceiling is always slow.
  3. A report ends with the first window that is not slow, or when commits have become too rare to judge.
"""

from collections import deque
from statistics import median_low
from typing import Final, NamedTuple

from raftcoord.runtime.histogram import Histogram

WINDOW_S: Final = 10.0  # extended until it has `COMMITS_MIN` commits
WINDOW_S_MAX: Final = 60.0
COMMITS_MIN: Final = 10
SLOW_WINDOWS_MIN: Final = 3
HISTORY_WINDOWS: Final = 360  # an hour of steady writes
SLOWDOWN_MIN: Final = 4
FLOOR_S: Final = 0.01  # a lower mean is never slow


class SlowCommits(NamedTuple):
    """The mean commit latency of the latest window, and the usual mean; None if that is unknown."""

    mean_s: float
    usual_s: float | None


class CommitLatency:
    """Compares the mean commit latency of each window with the median of the earlier windows.

    Args:
        ceiling_s: a mean above this is slow, whatever is usual.

    Attributes:
        slow: None unless commits are slow.
    """

    def __init__(self, ceiling_s: float) -> None:
        self._ceiling_s = ceiling_s
        self._usual_means_s: deque[float] = deque(maxlen=HISTORY_WINDOWS)
        self._window_start = (0.0, 0, 0.0)  # the time, and the histogram's count and total
        self._slow_windows = 0
        self.slow: SlowCommits | None = None

    def __repr__(self) -> str:
        return f"<CommitLatency slow_windows={self._slow_windows} slow={self.slow}>"

    def sample(self, now: float, commits: Histogram, *, is_leader: bool) -> None:
        """Update `slow` from the cumulative histogram of commit latencies."""
        started_at, count_before, total_before_s = self._window_start
        elapsed_s, count = now - started_at, commits.count - count_before
        if is_leader and elapsed_s >= WINDOW_S and count >= COMMITS_MIN:
            self._judge((commits.total - total_before_s) / count)
        elif is_leader and elapsed_s < WINDOW_S_MAX:
            return
        else:
            self._slow_windows, self.slow = 0, None
        self._window_start = now, commits.count, commits.total

    def _judge(self, mean_s: float) -> None:
        if self._slow_windows >= HISTORY_WINDOWS:  # the workload or the network has changed permanently
            self._usual_means_s.clear()
        usual_s = median_low(self._usual_means_s) if self._usual_means_s else None
        is_unusual = usual_s is not None and mean_s > max(FLOOR_S, SLOWDOWN_MIN * usual_s)
        if is_unusual or mean_s > self._ceiling_s:
            self._slow_windows += 1
        else:
            self._slow_windows = 0
            self._usual_means_s.append(mean_s)
        self.slow = SlowCommits(mean_s, usual_s) if self._slow_windows >= SLOW_WINDOWS_MIN else None
