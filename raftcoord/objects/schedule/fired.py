"""A schedule's record of the runs that have fired, which it consults after the clock was set back.

The record is a sorted list of time ranges. Runs that were skipped, for example because the clock jumped
ahead, leave a gap between two ranges, and can still fire if the clock returns there.

Invariants:
  1. Every run that has fired is in a range.
  2. In an *exact* range, every run has fired. Other ranges may include a gap that was closed to bound the
     record. Before cluster version 5, no range is exact.
"""

from typing import Final, TypeAlias

RANGES_MAX: Final = 16
_RANGES_MAX_IN_VERSION_4: Final = 4
_EXACT: Final = 1

Range: TypeAlias = tuple[int, ...]  # (first_ms, last_ms), followed by `_EXACT` if it is exact


def covering(ranges: list[Range], time_ms: int) -> Range | None:
    """Return the range that includes a time, if there is one."""
    return next((each for each in ranges if each[0] <= time_ms <= each[1]), None)


def is_exact(one: Range) -> bool:
    """Whether every run in the range is known to have fired."""
    return one[2:] == (_EXACT,)


def with_runs(ranges: list[Range], first_ms: int, last_ms: int, *, follows_ms: int) -> list[Range]:
    """Return the ranges with consecutive runs added.

    Args:
        follows_ms: a time since which no run was skipped; 0 if a run was skipped just before these.
    """
    previous = covering(ranges, follows_ms)
    if previous is not None and is_exact(previous):
        first_ms = min(first_ms, previous[0])
    added: Range = (first_ms, last_ms, _EXACT)
    result = []
    for each in ranges:
        if each[1] < first_ms or last_ms < each[0]:
            result.append(each)
        else:
            span = min(added[0], each[0]), max(added[1], each[1])
            added = (*span, _EXACT) if is_exact(added) and is_exact(each) else span
    result = sorted([*result, added])
    if len(result) > RANGES_MAX:
        index = min(range(RANGES_MAX), key=lambda at: _weight(result[at][1], result[at + 1][0], last_ms))
        result[index : index + 2] = [(result[index][0], result[index + 1][1])]
    return result


def _weight(start_ms: int, end_ms: int, now_ms: int) -> int:
    """Return how much a gap matters: its length, relative to how far its far end is from the present.

    By length alone, old outages would displace the gap of a recent jump. By age alone, the small gaps of
    failovers would displace the gap of a clock that has been far ahead for a while.
    """
    return (end_ms - start_ms) * 2**64 // max(now_ms - start_ms, end_ms - now_ms)  # in fixed point


def with_runs_in_version_4(ranges: list[Range], first_ms: int, last_ms: int) -> list[Range]:
    """Return the ranges with one more. If that makes too many, join the two that are closest."""
    ranges = sorted([*ranges, (first_ms, last_ms)])
    if len(ranges) > _RANGES_MAX_IN_VERSION_4:
        index = min(range(_RANGES_MAX_IN_VERSION_4), key=lambda at: ranges[at + 1][0] - ranges[at][1])
        ranges[index : index + 2] = [(ranges[index][0], max(ranges[index][1], ranges[index + 1][1]))]
    return ranges
