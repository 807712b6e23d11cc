"""Scheduled runs are checked against cronsim, and against the documented rules for clock changes."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import islice
from zoneinfo import ZoneInfo

import pytest
from cronsim import CronSim
from hypothesis import example, given
from hypothesis import strategies as st

from raftcoord.protocol.cron import Cron

DAYS = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
# Zones whose clocks change by half an hour, at midnight, at 23:00, during Ramadan, never, or by a whole day.
CHANGES = (
    ("Europe/Berlin", datetime(2026, 3, 29)),
    ("Europe/Berlin", datetime(2026, 10, 25)),
    ("America/New_York", datetime(2026, 11, 1)),
    ("Australia/Lord_Howe", datetime(2026, 10, 4)),
    ("Australia/Lord_Howe", datetime(2027, 4, 4)),
    ("America/Nuuk", datetime(2026, 3, 29)),
    ("America/Havana", datetime(2026, 3, 8)),
    ("Asia/Beirut", datetime(2026, 3, 29)),
    ("Africa/Casablanca", datetime(2026, 2, 15)),
    ("Asia/Kolkata", datetime(2026, 3, 29)),
    ("Pacific/Apia", datetime(2011, 12, 30)),
)


def items(
    low: int, high: int, words: tuple[str, ...] = (), special: tuple[str, ...] = ()
) -> st.SearchStrategy[str]:
    """A strategy for the typical parts of a cron field."""

    def written(number: int, by_name: bool) -> str:
        return words[number - low] if by_name and number - low < len(words) else str(number)

    numbers, steps = st.integers(low, high), st.integers(1, high)
    single = st.builds(written, numbers, st.booleans())
    ranges = st.tuples(numbers, numbers, st.booleans()).map(
        lambda drawn: "-".join(written(number, drawn[2]) for number in sorted(drawn[:2]))
    )
    stepped = st.builds("{}/{}".format, st.one_of(st.just("*"), single, ranges), steps)
    parts = [st.just("*"), single, ranges, stepped, *([st.sampled_from(special)] if special else [])]
    return st.lists(st.one_of(parts), min_size=1, max_size=3).map(",".join)


FIELDS = (
    items(0, 59),
    items(0, 23),
    items(1, 31, special=("L", "LW")),
    items(1, 12, MONTHS),
    items(0, 7, DAYS, special=("5L", "mon#1", "3#5")),
)
MOMENTS = st.datetimes(datetime(1975, 1, 1), datetime(2095, 1, 1)).map(
    lambda moment: moment.replace(microsecond=0)
)


def times_of(cron: Cron, after: datetime) -> Iterator[datetime]:
    """Yield successive scheduled runs until there are no more."""
    at_ms = round(after.timestamp() * 1000)
    while True:
        at_ms = cron.next_ms(at_ms)
        yield datetime.fromtimestamp(at_ms / 1000, UTC)


@given(st.tuples(*FIELDS).map(" ".join), MOMENTS)
@example("0 0 29 2 */7", datetime(2088, 3, 1))
def test_cron_run_times_in_utc_match_cronsim(text: str, after: datetime) -> None:
    after = after.replace(tzinfo=UTC)
    expected = list(islice(CronSim(text, after), 3))
    if expected:
        assert list(islice(times_of(Cron(text, "UTC"), after), 3)) == expected
    else:
        with pytest.raises(ValueError, match="never matches"):
            Cron(text, "UTC")


@given(
    st.sampled_from(CHANGES),
    st.sampled_from(("0", "30", "0,45", "*/20", "*", "10-50/20")),
    items(0, 23),
    st.integers(0, 5 * 24 * 60),
)
def test_cron_run_times_across_dst_changes_follow_documented_rules(
    change: tuple[str, datetime], minute: str, hour: str, minutes: int
) -> None:
    zone, day = ZoneInfo(change[0]), change[1]
    text, begin = f"{minute} {hour} * * *", day - timedelta(days=3)
    on_clocks = CronSim(text, begin)  # in local wall-clock time
    is_steady = "*" in minute or "/" in minute or set(range(24)) == CronSim(f"0 {hour} * * *", begin).hours
    expected: set[datetime] = set()
    for shown in on_clocks:
        if shown > day + timedelta(days=6):
            break
        first, second = (shown.replace(tzinfo=zone, fold=fold) for fold in (0, 1))
        is_repeated = first.utcoffset() != second.utcoffset() and first.astimezone(UTC) < second.astimezone(
            UTC
        )
        # The first UTC offset is from before the change, so a skipped time is delayed by the length of the
        # gap.
        expected |= {first.astimezone(UTC)} | (
            {second.astimezone(UTC)} if is_repeated and is_steady else set()
        )
    after = (begin + timedelta(days=1)).replace(tzinfo=UTC) + timedelta(minutes=minutes)
    until = (day + timedelta(days=4)).replace(tzinfo=UTC)
    found = []
    for due in times_of(Cron(text, change[0]), after):
        if due > until:
            break
        found.append(due)
    assert found == sorted(due for due in expected if after < due <= until)
