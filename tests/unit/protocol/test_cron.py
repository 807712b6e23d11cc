"""Scheduled runs of cron expressions, including days with clock changes."""

import datetime
import zoneinfo
from itertools import islice

import pytest

from raftcoord import aio
from raftcoord.protocol.cron import Cron, Every, check_steps, parse_schedule


def next_runs(text: str, after: str, zone: str = "Europe/Zurich", count: int = 3) -> list[str]:
    cron = Cron(text, zone)
    moment = datetime.datetime.fromisoformat(after).timestamp() * 1000

    def times() -> object:
        at_ms = round(moment)
        while True:
            at_ms = cron.next_ms(at_ms)
            yield datetime.datetime.fromtimestamp(at_ms / 1000, datetime.UTC).strftime("%m-%d %H:%M")

    return list(islice(times(), count))  # type: ignore[call-overload]


@pytest.mark.parametrize(
    ("text", "after", "expected"),
    [
        ("0 6 * * *", "2026-01-01T05:00Z", ["01-02 05:00", "01-03 05:00", "01-04 05:00"]),
        ("*/20 8-9 * * mon", "2026-01-05T07:50Z", ["01-05 08:00", "01-05 08:20", "01-05 08:40"]),
        ("0 0 29 feb *", "2026-01-01T00:00Z", ["02-28 23:00", "02-28 23:00", "02-28 23:00"]),
        ("0 12 13 * fri", "2026-02-10T00:00Z", ["02-13 11:00", "02-20 11:00", "02-27 11:00"]),
        ("30 2 * * *", "2026-03-28T12:00Z", ["03-29 01:30", "03-30 00:30", "03-31 00:30"]),
        ("30 2 * * *", "2026-10-24T12:00Z", ["10-25 00:30", "10-26 01:30", "10-27 01:30"]),
        ("0 * * * *", "2026-10-24T23:30Z", ["10-25 00:00", "10-25 01:00", "10-25 02:00"]),
        ("0 * * * *", "2026-03-29T00:30Z", ["03-29 01:00", "03-29 02:00", "03-29 03:00"]),
        ("0 0 1 1 7", "2026-01-02T00:00Z", ["01-03 23:00", "01-10 23:00", "01-17 23:00"]),
    ],
)
def test_cron_expression_yields_expected_run_times(text: str, after: str, expected: list[str]) -> None:
    assert next_runs(text, after) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("*/20 1-2 * * *", ["10-24 23:40", "10-25 00:00", "10-25 00:20"]),
        ("0 0-23 * * *", ["10-25 00:00", "10-25 01:00", "10-25 02:00"]),
        ("0 */1 * * *", ["10-25 00:00", "10-25 01:00", "10-25 02:00"]),
        ("*/30 2 * * *", ["10-25 00:00", "10-25 00:30", "10-25 01:00"]),
        ("0,30 2 * * *", ["10-25 00:00", "10-25 00:30", "10-26 01:00"]),
    ],
)
def test_cron_frequent_schedule_keeps_interval_when_dst_ends(text: str, expected: list[str]) -> None:
    assert next_runs(text, "2026-10-24T23:25Z") == expected


@pytest.mark.parametrize(
    ("zone", "text", "after", "expected"),
    [
        (
            "Australia/Lord_Howe",
            "0 * * * *",
            "2026-10-03T14:40Z",
            "10-03 15:30",
        ),  # the clock jumps from 2:00 to 2:30
        (
            "America/Nuuk",
            "30 23 * * *",
            "2026-03-29T01:10Z",
            "03-29 01:30",
        ),  # 23:30 was skipped, and it is now 0:10
        ("America/Nuuk", "30 23,0 * * *", "2026-03-28T23:00Z", "03-29 01:30"),
        ("Pacific/Apia", "0 9 30 12 *", "2011-12-30T00:00Z", "12-30 19:00"),  # the whole day was skipped
    ],
)
def test_cron_run_in_skipped_local_time_is_postponed(zone: str, text: str, after: str, expected: str) -> None:
    assert next_runs(text, after, zone, 1) == [expected]


@pytest.mark.parametrize(
    ("nickname", "text"), [("@daily", "0 0 * * *"), ("@Weekly", "0 0 * * sun"), ("@yearly", "0 0 1 jan *")]
)
def test_cron_nickname_matches_equivalent_expression(nickname: str, text: str) -> None:
    assert next_runs(nickname, "2026-01-01T00:00Z") == next_runs(text, "2026-01-01T00:00Z")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("0 6 * * mon-sun", ["01-01 05:00", "01-02 05:00", "01-03 05:00"]),
        ("0 6 * * Sat-Sunday", ["01-03 05:00", "01-04 05:00", "01-10 05:00"]),
        ("0 6 L * *", ["01-31 05:00", "02-28 05:00", "03-31 04:00"]),
        ("0 6 LW * *", ["01-30 05:00", "02-27 05:00", "03-31 04:00"]),
        ("0 6 * * fri#2,monL", ["01-09 05:00", "01-26 05:00", "02-13 05:00"]),
    ],
)
def test_cron_supports_day_names_and_nth_and_last_days(text: str, expected: list[str]) -> None:
    assert next_runs(text, "2026-01-01T00:00Z") == expected


@pytest.mark.parametrize(
    "text",
    [
        "",
        "* * * *",
        "@reboot",
        "60 * * * *",
        "a * * * *",
        "5-1 * * * *",
        "*/0 * * * *",
        "*/00 * * * *",
        "0 0 0 * *",
        "0 0 31 feb *",
        "0 6 * * sunmon",
        "0 6 * * mon#6",
        "0 6 1 jan0 *",
        "0 6 1 1jan *",
        "0 6 * * Fri-Mon",
        "\u0661 6 * * *",
        f"{'9' * 5000} * * * *",
    ],
)
def test_invalid_cron_expression_error_quotes_input(text: str) -> None:
    with pytest.raises(ValueError, match="cron") as caught:
        Cron(text, "UTC")
    assert any(repr(part)[:40] in str(caught.value) for part in [text, *text.split()])


@pytest.mark.parametrize("zone", ["Nowhere/Land", "", "../UTC", "Europe"])
def test_cron_rejects_unknown_time_zone(zone: str) -> None:
    with pytest.raises(ValueError, match="does not know the time zone"):
        Cron("0 * * * *", zone)


def test_cron_without_tzdata_supports_utc_and_suggests_install(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def missing(key: str) -> None:
        raise zoneinfo.ZoneInfoNotFoundError(key)

    monkeypatch.setattr(zoneinfo, "ZoneInfo", missing)
    monkeypatch.setattr(zoneinfo, "available_timezones", set)
    assert next_runs("0 6 * * *", "2026-01-01T00:00Z", "UTC", 1) == ["01-01 06:00"]
    with pytest.raises(ValueError, match="`pip install tzdata`"):
        Cron("0 6 * * *", "Europe/Zurich")


def test_interval_schedule_is_aligned_to_unix_epoch() -> None:
    assert [Every(300_000).next_ms(after) for after in (0, 299_999, 300_000)] == [300_000, 300_000, 600_000]


@pytest.mark.parametrize(
    "text",
    ["*/90 * * * *", "5,0-59/61 * * * *", "0 */36 * * *", "0 0 1/45 * *", "0 0 1 */18 *", "0 0 * * mon/14"],
)
def test_schedule_refuses_a_cron_step_beyond_its_field_but_a_stored_one_runs(text):
    with pytest.raises(ValueError, match=r"a step restarts with its field.*use `every`"):
        aio.Schedule("sync", into="jobs", cron=text)
    assert parse_schedule(f"cron UTC {text}").next_ms(0) > 0


@pytest.mark.parametrize("text", ["*/60 */24 */31 */12 */7", "*/45 * L * fri#2", "@daily"])
def test_cron_step_may_span_its_whole_field(text):
    assert check_steps(text) is None
