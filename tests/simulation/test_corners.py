"""Some seeds reach each of the rare constellations that there are extras for."""

from __future__ import annotations

from itertools import count

import pytest

from raftcoord.testing.raft_checks import coverage_marks as corners
from raftcoord.testing.simulation.scenarios import rare_cases as extras
from raftcoord.testing.simulation.simulation import simulate
from raftcoord.testing.world.scheduler import stream

REACHED_BY = {
    corners.CHANGED: ("long snapshots", extras.LONG_SNAPSHOTS_SHARE),
    corners.ROLLED_OVER: ("long snapshots", extras.LONG_SNAPSHOTS_SHARE),
    corners.LATE_ANSWER: ("comebacks", extras.COMEBACKS_SHARE),
    corners.BY_TIME: ("idle", extras.IDLE_SHARE),
}
FIRST_SEEDS = {  # with these the search is short
    corners.CHANGED: 98,
    corners.ROLLED_OVER: 72,
    corners.LATE_ANSWER: 334,
    corners.BY_TIME: 292,
}
SEEDS_MAX = 12  # of those that have the extra


def test_every_corner_has_seeds_that_are_made_for_it() -> None:
    assert set(REACHED_BY) == set(corners.CORNERS)


@pytest.mark.parametrize("corner", corners.CORNERS)
def test_some_seeds_reach_it(corner: str) -> None:
    what, share = REACHED_BY[corner]
    having = (seed for seed in count(FIRST_SEEDS[corner]) if stream(seed, what).random() < share)
    for _ in range(SEEDS_MAX):
        result = simulate(next(having))
        assert result.violation is None
        if result.corners.get(corner):
            return
    pytest.fail(f"no seed with {what} reaches: {corner}")
