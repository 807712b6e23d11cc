"""A schedule's record of fired runs, compared with the set of runs that have really fired."""

import random

import pytest

from raftcoord.objects.schedule import fired


@pytest.mark.parametrize("seed", range(10))
def test_fired_ranges_cover_every_run_and_are_exact_only_without_gaps(seed: int) -> None:
    """A run in an exact range is dropped without counting as missed, so a false `exact` hides its loss."""
    rng, ranges, runs = random.Random(seed), list[fired.Range](), set[int]()
    for _ in range(200):
        first = rng.randrange(1, 1000)
        due = range(first, first + rng.choice((1, 1, 3, 60)))
        new = [time_ms for time_ms in due if fired.covering(ranges, time_ms) is None]
        if new:
            ranges = fired.with_runs(ranges, new[0], new[-1], follows_ms=first - 1)
            runs.update(new)
        assert len(ranges) <= fired.RANGES_MAX
        assert runs <= {time_ms for each in ranges for time_ms in range(each[0], each[1] + 1)}
        for each in filter(fired.is_exact, ranges):
            assert runs.issuperset(range(each[0], each[1] + 1)), each
    assert not all(map(fired.is_exact, ranges)), "the record never reached its bound"
