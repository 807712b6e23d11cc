"""The agreed wall clock: the time of day that the leader uses for schedules and queue delays.

Every replica reports its wall clock periodically. The leader extrapolates each report with its own monotonic
clock, and compares the clocks directly. Cluster time plays no part, because it stops without a leader.
The comparison detects clock skew, and tolerates it on a minority of the voters.

Invariants:
  1. While a minority of the voters' clocks is wrong, every quorum includes a right clock. So the true time
     lies between the latest time that a quorum has reached and the earliest time that a quorum has not
     passed. These are the *bounds*. If an odd number of voters have all reported, both are the median.
  2. The time recorded in the log only chooses a time within the bounds. It is a lower bound itself, so a tie
     can make the agreed time late, but not early.
  3. The agreed time is the leader's wall clock, unless that is `SKEW_LIMIT_MS` or more from the chosen time.
  4. A report is older than its arrival, so a peer's clock can seem slower than it is, but not faster. A new
     leader gets a new report, which is only as old as the network latency.
"""

import logging
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from raftcoord.raft.interface import Engine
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
        engine: Engine,
        reports: Reports,
        clock: Clock,
        wall_clock_ms: Callable[[], int],
        logged_ms: Callable[[], int],
    ) -> None:
        self._engine = engine
        self._reports = reports
        self._clock = clock
        self._wall_clock_ms = wall_clock_ms
        self._logged_ms = logged_ms
        self._samples: dict[str, _Sample] = {}  # by member id
        self._voters: Collection[str] = ()  # cached, because the engine's status is costly to build
        self._next_report_at = 0.0
        self._reported_term = 0
        self._is_skewed = False

    def __repr__(self) -> str:
        return f"<AgreedClock peers={sorted(self._samples)} skewed={self._is_skewed}>"

    def poll(self) -> None:
        """Sample the peers' reports, and renew this replica's report when it is due."""
        now, term = self._clock.now(), self._engine.leader_term
        if now >= self._next_report_at or term != self._reported_term:
            self._next_report_at, self._reported_term = now + REPORT_EVERY_S, term
            self._reports.update(wall_ms=self._wall_clock_ms())
            self._refresh_voters()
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
        times_ms, quorum = self._voter_times_ms()
        own_ms, chosen_ms = times_ms[0], self._choose_ms(times_ms, quorum)
        is_skewed = abs(own_ms - chosen_ms) >= SKEW_LIMIT_MS
        if is_skewed and not self._is_skewed:
            logger.warning(
                "clock_differs off_ms=%d: schedules and delays follow the other replicas' clocks",
                own_ms - chosen_ms,
            )
        self._is_skewed = is_skewed
        return chosen_ms if is_skewed else own_ms

    def bounds_ms(self) -> tuple[int, int] | None:
        """Return the earliest and latest possible time (invariant 1); None until a quorum has reported."""
        times_ms, quorum = self._voter_times_ms()
        return _bounds_ms(times_ms, quorum) if len(times_ms) >= quorum else None

    def is_confirmed(self) -> bool:
        """Whether a quorum of clocks agrees, so that further reports cannot change the agreed time."""
        self._refresh_voters()
        times_ms, quorum = self._voter_times_ms()
        chosen_ms = self._choose_ms(times_ms, quorum)
        agreeing = sum(abs(time_ms - chosen_ms) < SKEW_LIMIT_MS for time_ms in times_ms)
        return agreeing >= quorum

    def _refresh_voters(self) -> None:
        self._voters = self._engine.status().members(voters=True)

    def _voter_times_ms(self) -> tuple[list[int], int]:
        """Return this replica's clock followed by the other voters' known clocks, and the quorum size."""
        now = self._clock.now()
        times_ms = [self._wall_clock_ms()]
        times_ms += [
            wall_ms + round((now - seen_at) * 1000)
            for member_id, (wall_ms, seen_at) in self._samples.items()
            if member_id in self._voters and now - seen_at <= SAMPLE_TTL_S
        ]
        return times_ms, max(len(self._voters), len(times_ms)) // 2 + 1  # a leaving leader is no voter

    def _choose_ms(self, times_ms: list[int], quorum: int) -> int:
        # With fewer clocks than a quorum, all that is left is to use those clocks.
        earliest_ms, latest_ms = _bounds_ms(times_ms, min(quorum, len(times_ms)))
        return min(max(self._logged_ms(), earliest_ms), latest_ms)  # invariant 2


def _bounds_ms(times_ms: list[int], quorum: int) -> tuple[int, int]:
    ordered = sorted(times_ms)
    return ordered[-quorum], ordered[quorum - 1]
