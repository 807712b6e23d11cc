"""The agreed wall clock: the time of day that the leader uses for schedules and queue delays.

Every replica reports its wall clock periodically. The leader extrapolates each report with its own monotonic
clock, and compares the clocks directly. Cluster time plays no part, because it stops without a leader.

Invariants:
  1. The agreed time is the leader's wall clock, unless that is `SKEW_LIMIT_MS` or more from the median of the
     replicas' clocks. Then it is the median, so a minority of wrong clocks has no effect.
  2. The time recorded in the log only breaks a tie between an even number of clocks. It is a lower bound, so
     a tie can make the agreed time late, but not early.
  3. A report is older than its arrival, which can also only make the agreed time late.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from raftcoord.runtime import Clock
from raftcoord.server.health.reports import Reports

logger = logging.getLogger(__name__)

REPORT_EVERY_S: Final = 1.0
SKEW_LIMIT_MS: Final = 5000  # well above the age of a report on arrival
# A report outlives its connection. Otherwise a leader with a wrong clock would trust that clock as soon as it
# is partitioned, and a follower that reconnects would commit what it proposed meanwhile.
SAMPLE_TTL_S: Final = 60.0


class _Sample(NamedTuple):
    """A peer's wall clock, and the monotonic time at which this replica first saw that report."""

    wall_ms: int
    seen_at: float


class AgreedClock:
    """Reports this replica's wall clock, and compares it with the clocks that peers report.

    Args:
        wall_clock_ms: returns this host's wall clock.
        logged_ms: returns the wall-clock time that follows from the log, which omits any unrecorded outage.
    """

    def __init__(
        self,
        *,
        reports: Reports,
        clock: Clock,
        wall_clock_ms: Callable[[], int],
        logged_ms: Callable[[], int],
    ) -> None:
        self._reports = reports
        self._clock = clock
        self._wall_clock_ms = wall_clock_ms
        self._logged_ms = logged_ms
        self._samples: dict[str, _Sample] = {}  # by member id
        self._next_report_at = 0.0
        self._is_skewed = False

    def __repr__(self) -> str:
        return f"<AgreedClock peers={sorted(self._samples)} skewed={self._is_skewed}>"

    def poll(self) -> None:
        """Sample the peers' reports, and renew this replica's report when it is due."""
        now = self._clock.now()
        if now >= self._next_report_at:
            self._next_report_at = now + REPORT_EVERY_S
            self._reports.update(wall_ms=self._wall_clock_ms())
        reports = self._reports.of_peers()
        for member_id, report in reports.items():
            known = self._samples.get(member_id)
            if report.wall_ms and (known is None or known.wall_ms != report.wall_ms):
                self._samples[member_id] = _Sample(report.wall_ms, now)
        # Keep an expired sample while its report is there, or that report would look new.
        for member_id in self._samples.keys() - reports.keys():
            if now - self._samples[member_id].seen_at > SAMPLE_TTL_S:
                del self._samples[member_id]

    def now_ms(self) -> int:
        """Return the agreed time in Unix milliseconds."""
        own_ms = self._wall_clock_ms()
        median_ms = self._median_ms([own_ms, *self._peer_times_ms().values()])
        is_skewed = abs(own_ms - median_ms) >= SKEW_LIMIT_MS
        if is_skewed and not self._is_skewed:
            logger.warning(
                "clock_differs off_ms=%d: schedules and delays follow the other replicas' clocks",
                own_ms - median_ms,
            )
        self._is_skewed = is_skewed
        return median_ms if is_skewed else own_ms

    def is_confirmed(self, voters: Collection[str]) -> bool:
        """Whether a quorum of clocks agrees, so that further reports cannot change the agreed time."""
        own_ms, peers_ms = self._wall_clock_ms(), self._peer_times_ms()
        times_ms = [own_ms, *(time_ms for member_id, time_ms in peers_ms.items() if member_id in voters)]
        median_ms = self._median_ms(times_ms)
        agreeing = sum(abs(time_ms - median_ms) < SKEW_LIMIT_MS for time_ms in times_ms)
        # Releases before 0.4.0 report no clock, so there is nothing to wait for.
        abstaining = sum(
            member_id in voters and not report.wall_ms
            for member_id, report in self._reports.of_peers().items()
        )
        return 2 * (agreeing + abstaining) > len(voters)

    def _peer_times_ms(self) -> dict[str, int]:
        now = self._clock.now()
        return {
            member_id: wall_ms + round((now - seen_at) * 1000)
            for member_id, (wall_ms, seen_at) in self._samples.items()
            if now - seen_at <= SAMPLE_TTL_S
        }

    def _median_ms(self, times_ms: list[int]) -> int:
        ordered = sorted(times_ms if len(times_ms) % 2 else [*times_ms, self._logged_ms()])  # invariant 2
        return ordered[len(ordered) // 2]
