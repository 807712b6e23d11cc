"""`Schedule.next_due`, and conflicting schedule arguments."""

import copy
from datetime import UTC, datetime
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from raftcoord import aio

ZURICH = ZoneInfo("Europe/Zurich")
CLIENT = aio.Client("127.0.0.1:1", set_as_default=False)  # never connects


def _schedule(**when: Any) -> aio.Schedule:
    return aio.Schedule("nightly", "jobs", client=CLIENT, **when)


@pytest.mark.parametrize("tz", ["Europe/Zurich", ZURICH])
@pytest.mark.parametrize(
    ("after", "due"),
    [
        (datetime(2027, 3, 27, 12), "2027-03-28T03:30:00+02:00"),  # 2:30 does not exist that night
        (datetime(2027, 10, 30, 12), "2027-10-31T02:30:00+02:00"),
        (datetime(2027, 10, 31, 2, 30), "2027-11-01T02:30:00+01:00"),  # no second run an hour later
        (datetime(2027, 6, 1, 12, tzinfo=UTC), "2027-06-02T02:30:00+02:00"),
    ],
)
def test_cron_next_due_handles_daylight_saving_transitions(tz: Any, after: datetime, due: str) -> None:
    assert _schedule(cron="30 2 * * *", tz=tz).next_due(after).isoformat() == due


def test_schedule_next_due_defaults_to_next_run_from_now() -> None:
    due = _schedule(every="5m").next_due()
    assert 0 < (due - datetime.now(UTC)).total_seconds() <= 300
    assert due.tzinfo is UTC


@pytest.mark.parametrize(
    ("when", "text"),
    [
        ({"every": "24h", "tz": "Europe/Zurich"}, "tz applies only to cron="),
        ({"cron": "30 2 * * *", "tz": 1}, "tz must be a time zone name such as 'Europe/Zurich', not int"),
    ],
)
def test_schedule_rejects_time_zone_that_would_be_ignored(when: dict[str, Any], text: str) -> None:
    with pytest.raises(TypeError, match=text):
        _schedule(**when)


async def test_schedule_with_only_name_cannot_start() -> None:
    schedule = aio.Schedule("nightly", client=CLIENT)
    for call in (schedule.start, schedule.run):
        with pytest.raises(TypeError, match=f"`{call.__name__}` also needs into= and either cron= or every="):
            await call()
    with pytest.raises(TypeError, match="`next_due`"):
        schedule.next_due()
    assert copy.copy(schedule).name == "nightly"


@pytest.mark.parametrize(
    ("some", "text"),
    [
        ({"into": "jobs"}, "either cron="),
        ({"cron": "@daily"}, "needs a target queue"),
        ({"every": "5m"}, "needs a target queue"),
        ({"item": 5}, "either cron="),
        ({"missed": "all"}, "either cron="),
        ({"tz": "Europe/Zurich"}, "either cron="),
        ({"name": None}, "either cron="),
    ],
)
def test_schedule_rejects_incomplete_argument_combinations(some: dict[str, Any], text: str) -> None:
    with pytest.raises(TypeError, match=text):
        aio.Schedule(**{"name": "nightly", "client": CLIENT, **some})
