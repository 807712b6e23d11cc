"""Every size and duration that raftcoord prints can be typed back, in a setting, an option or a call."""

import re

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftcoord.client.timeouts import parse_timeout
from raftcoord.console.texts import duration_text, size_text, uptime_text
from raftcoord.runtime.units import parse_value
from raftcoord.server.health.operator_warnings import _format_duration


@given(st.integers(0, 2**62), st.integers(0, 62))
@example(2**20 - 1, 0)  # "1,024.0 KiB"
def test_printed_size_parses(number, shift):
    size = number >> shift
    assert parse_value("bytes", int, size_text(size)) == pytest.approx(size, rel=0.05)
    assert parse_value("bytes", int, f"{size:,} bytes") == size


@given(st.integers(0, 10**9), st.integers(0, 30))
def test_printed_duration_parses(number, shift):
    seconds = number >> shift
    for printer in (duration_text, uptime_text, _format_duration, "{:,.10g} s".format):
        text = printer(seconds)
        assert printer(parse_timeout(text)) == text
        assert parse_value("every_ms", int, text) == 1000 * parse_timeout(text)
    assert parse_timeout(f"{seconds:g} s") == pytest.approx(seconds, rel=1e-5)


@pytest.mark.parametrize(
    ("text", "seconds"), [("1h30m", 5400), ("1w", 604_800), ("2 mins 0.5s", 120.5), ("1,500 ms", 1.5)]
)
def test_typed_duration(text, seconds):
    assert parse_timeout(text) == parse_value("every_s", float, text) == seconds


@pytest.mark.parametrize(("text", "size"), [("2Gi", 2**31), ("1.2GiB", 1_288_490_189), ("0.0001kB", 1)])
def test_typed_size(text, size):
    assert parse_value("bytes", int, text) == size


@pytest.mark.parametrize("text", ["1h30", "1 500ms", "1m1h", "1s1s", "1,5s", "0,500s", "1,500", "1h-5m", ""])
def test_ambiguous_duration_is_refused(text):
    with pytest.raises(ValueError, match="not a duration"):
        parse_timeout(text)


@pytest.mark.parametrize("text", ["1.5", "1.5 B", "500M", "1,5GB", "1e999999999", "1.2.3GB"])
def test_ambiguous_size_is_refused(text):
    with pytest.raises(ValueError, match=re.escape(text)):
        parse_value("bytes", int, text)
