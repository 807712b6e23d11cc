"""Every rare case that has a scenario extra is reached by some seed."""

from itertools import count

import pytest

from raftcoord.testing.raft_checks import coverage_marks
from raftcoord.testing.world.scheduler import seeded_rng
from simulator.scenarios import rare_cases
from simulator.simulation import simulate

pytestmark = pytest.mark.slow

REACHED_BY = {
    coverage_marks.APPLIED_DURING_SNAPSHOT: ("long snapshots", rare_cases.LONG_SNAPSHOTS_SHARE),
    coverage_marks.ROLLOVER_DURING_SNAPSHOT: ("long snapshots", rare_cases.LONG_SNAPSHOTS_SHARE),
    coverage_marks.STALE_RESPONSE: ("comebacks", rare_cases.LEADERSHIP_ROUND_TRIPS_SHARE),
    coverage_marks.TIME_ONLY_ENTRY: ("idle", rare_cases.IDLE_SHARE),
}
FIRST_SEEDS = {  # starting points that keep the search short
    coverage_marks.APPLIED_DURING_SNAPSHOT: 98,
    coverage_marks.ROLLOVER_DURING_SNAPSHOT: 72,
    coverage_marks.STALE_RESPONSE: 652,
    coverage_marks.TIME_ONLY_ENTRY: 292,
}
SEEDS_MAX = 12  # counts only seeds that have the extra


def test_every_coverage_mark_has_scenario_generator() -> None:
    assert set(REACHED_BY) == set(coverage_marks.COVERAGE_MARKS)


@pytest.mark.parametrize("corner", coverage_marks.COVERAGE_MARKS)
def test_each_coverage_mark_is_reached_by_some_seed(corner: str) -> None:
    what, share = REACHED_BY[corner]
    having = (seed for seed in count(FIRST_SEEDS[corner]) if seeded_rng(seed, what).random() < share)
    for _ in range(SEEDS_MAX):
        result = simulate(next(having))
        assert result.violation is None
        if result.coverage_marks.get(corner):
            return
    pytest.fail(f"no seed with {what} reaches: {corner}")
