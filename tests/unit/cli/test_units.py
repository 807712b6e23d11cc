"""Counts, sizes and uptimes in `raftcoord status`."""

from raftcoord.console.texts import count_text, size_text, uptime_text


def test_size_text_uses_binary_units() -> None:
    assert [size_text(size) for size in (0, 1023, 1024, 6335076761)] == [
        "0 B",
        "1023 B",
        "1.0 KiB",
        "5.9 GiB",
    ]


def test_uptime_text_uses_two_largest_units() -> None:
    assert [uptime_text(seconds) for seconds in (59.9, 61, 3600, 94_000)] == [
        "59s",
        "1m 1s",
        "1h 0m",
        "1d 2h",
    ]


def test_count_text_pluralizes_correctly() -> None:
    found = [count_text(1, "lock"), count_text(2000, "lock"), count_text(2, "latch")]
    assert found == ["1 lock", "2,000 locks", "2 latches"]
