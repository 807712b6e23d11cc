"""An error shortens the invalid input that it quotes."""

from collections.abc import Callable
from functools import partial

import click
import pytest

from raftcoord.cli.options import Duration, Size
from raftcoord.client.timeouts import parse_duration, parse_duration_ms, parse_timeout
from raftcoord.protocol.sanitize import sanitize_error
from raftcoord.runtime.units import parse_value

LONG = 10_000


@pytest.mark.parametrize(
    ("parse", "text"),
    [
        (parse_timeout, "x" * LONG),
        (partial(parse_duration, what="ttl"), "0" * LONG),
        (partial(parse_duration_ms, what="ttl"), "0" * LONG + "1e20"),
        (Duration(), "x" * LONG),
        (Duration(), "9" * LONG),
        (Size(), "x" * LONG),
        (partial(parse_value, "heartbeat_ms", int), "x" * LONG),
    ],
    ids=lambda value: value[-4:] if isinstance(value, str) else "",
)
def test_error_quotes_only_the_start_of_its_input(parse: Callable[[str], object], text: str) -> None:
    with pytest.raises((ValueError, click.BadParameter), match=text[:20]) as raised:
        parse(text)
    assert len(str(raised.value)) < 300


def test_redacting_a_long_word_takes_linear_time() -> None:
    """A quadratic search would run into the limit for hanging tests."""
    assert sanitize_error("x" * 1_000_000 + " " + "x" * 40 + "7") == "x" * 1_000_000 + " …"
