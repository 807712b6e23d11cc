"""Builds a table's sorted name index from scratch, in small steps.

Inserting millions of names one by one is slow, because each binary search misses the CPU cache several times.
A sample sort distributes the names into buckets by range, then sorts each bucket while it is in the cache.

Invariants:
  1. No step's cost grows with the table. A bucket that is too large to sort in one step is split again, so an
     unrepresentative sample costs more steps, not longer ones.
  2. Nothing here refers to the table. A replica frees a replaced state without the garbage collector, so an
     unfinished build must not form a reference cycle with its table.
"""

from bisect import bisect_left
from collections.abc import Generator, Iterable, Iterator
from itertools import groupby
from typing import Final, TypeAlias

from raftcoord.machine.sorted_list import SortedList

STEP_NAMES_MAX: Final = 10_000
_BUCKETS_MAX: Final = 2000  # per split
_BUCKETS_PER_STEP: Final = 5  # so that few buckets exceed `STEP_NAMES_MAX`
_SAMPLES_PER_BUCKET: Final = 4
_COPIES_PER_NAME_SORTED: Final = 10  # how much cheaper it is to copy a name than to sort it

NameIndex: TypeAlias = dict[int, SortedList[bytes]]  # one sorted run per name length


def build_index(index: NameIndex, parts: Iterable[Iterable[bytes]]) -> Iterator[bool]:
    """Fill an empty index, and yield True between steps.

    Args:
        parts: short collections of names, with no name in two parts. Each is read within one step.
    """
    step_names = 0
    for names in _sort_into(index, parts):
        step_names += names
        if step_names >= STEP_NAMES_MAX:
            step_names = 0
            yield True


def _sort_into(index: NameIndex, parts: Iterable[Iterable[bytes]]) -> Iterator[int]:
    """Do the work of `build_index`, and yield the cost of each piece of work, counted in names."""
    names: list[bytes] = []
    for part in map(list, parts):
        names += part
        yield len(part) // _COPIES_PER_NAME_SORTED
    buckets = [names]  # in descending order
    while buckets:
        bucket = buckets.pop()
        if len(bucket) > STEP_NAMES_MAX:
            buckets += reversed((yield from _split(bucket)))
            continue
        bucket.sort()
        for length, run in _by_length(bucket):
            if length not in index:
                index[length] = SortedList()
            index[length].extend(run)
        yield len(bucket)


def _by_length(names: list[bytes]) -> list[tuple[int, list[bytes]]]:
    """Group names by length, keeping their order."""
    if len(set(map(len, names))) == 1:  # the common case, because a packed name starts with its length
        return [(len(names[0]), names)]
    return [(length, list(group)) for length, group in groupby(sorted(names, key=len), len)]


def _split(names: list[bytes]) -> Generator[int, None, list[list[bytes]]]:
    """Move at least two names into buckets of ascending ranges, none of which gets all of them."""
    count = min(len(names) * _BUCKETS_PER_STEP // STEP_NAMES_MAX, _BUCKETS_MAX)
    sample = sorted(names[:: max(1, len(names) // (count * _SAMPLES_PER_BUCKET))])
    stride = max(1, len(sample) // count)
    bounds = sample[stride::stride]
    buckets: list[list[bytes]] = [[] for _ in range(len(bounds) + 1)]
    yield len(sample)
    while moved := sorted(names[-STEP_NAMES_MAX:]):  # cutting a sorted list beats a search per name
        del names[-STEP_NAMES_MAX:]  # freeing the whole list at the end would touch every name in one step
        start = 0
        for bucket, bound in zip(buckets, bounds, strict=False):
            end = bisect_left(moved, bound, start)
            bucket += moved[start:end]
            start = end
        buckets[-1] += moved[start:]
        yield len(moved)
    return buckets
