"""Parsing and formatting of command-line values, and writing settings as TOML."""

import datetime
import json
import tomllib
from decimal import Decimal
from typing import Any
from uuid import UUID

import click
import pytest

from raftcoord.cli.values import json_or_text, parse_value
from raftcoord.console.texts import jsonable
from raftcoord.local.toml_text import toml_text


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("42", 42),
        ("4.5", 4.5),
        ('"42"', "42"),
        ("null", None),
        ('{"a": [1, true]}', {"a": [1, True]}),
        ("hello", "hello"),
        ("{broken", "{broken"),
        ("NaN", "NaN"),
        ("-Infinity", "-Infinity"),
        ("1234e567", "1234e567"),
        ("-1e999", "-1e999"),
        ('["draft"] a.txt', '["draft"] a.txt'),
        ("[section]\nkey = 1", "[section]\nkey = 1"),
        ("1e3", 1000.0),
        ("[" * 100_000, "[" * 100_000),
    ],
)
def test_cli_value_is_parsed_as_json_or_else_text(text: str, value: Any) -> None:
    parsed = parse_value(text, raw=None)
    assert parsed == value
    assert type(parsed) is type(value)
    assert parse_value(text, raw=True) == text


@pytest.mark.parametrize(
    ("text", "place"),
    [
        ('{"a": 1e999}', "line 1, column 7"),
        ('{"cpu": 8,}', "line 1, column 1[01]"),  # Python 3.13 points at the comma
        ('{\r\n  "cpu": 8,\r\n  "mem', "line 3, column 3"),
        ("\n[\n  1 2\n]", "line 3, column 5"),
        ("{\n  cpu: 8\n}", "line 2, column 3"),
        ("[{'a': 1}]", "line 1, column 3"),
    ],
)
def test_cli_refuses_malformed_json_with_its_position(text, place):
    assert parse_value(text, raw=True) == text
    with pytest.raises(click.UsageError, match=f"the value is not valid JSON at {place} .* --raw"):
        parse_value(text, raw=None)


@pytest.mark.parametrize(
    ("text", "is_refused"),
    [
        ("", True),
        ('// a\n# b\n{"a": 1}', True),
        ("/* a\nb */ [\n1]", True),
        ("# Title\ntext", False),
        ('""', False),
        ('```json\n{"a": 1}\n```', True),
        ("\n``` JSON\r\n7\r\n```", True),
        ("```\n[1, 2]\n```", True),
        ('~~~\n{"a": 1}\n~~~', True),
        ('```{"a": 1}```', True),
        ("```python\n[1, 2]\n```", False),
        ("```\nmake test\n```", False),
    ],
)
def test_cli_refuses_empty_value_and_json_after_comment_or_fence(text, is_refused):
    assert parse_value(text, raw=True) == text
    if is_refused:
        with pytest.raises(click.UsageError, match="--raw"):
            parse_value(text, raw=None)
    else:
        assert parse_value(text, raw=None) == text.strip('"')


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ((1, (2,)), [1, [2]]),
        ([{1: "a", "1": (2,)}], [{"entries": [[1, "a"], ["1", [2]]]}]),
        (b"\x00\xff", {"base64": "AP8="}),
        (datetime.datetime(2024, 1, 2, 3, 4, 5), "2024-01-02T03:04:05"),
        (datetime.timedelta(minutes=1.5), 90.0),
        ([datetime.date(2024, 1, 2), datetime.time(3, 4)], ["2024-01-02", "03:04:00"]),
        ([UUID(int=1), Decimal("1.50")], ["00000000-0000-0000-0000-000000000001", "1.50"]),
        ({"b", 2, (1,), frozenset({"a"})}, ["b", 2, ["a"], [1]]),
        (
            {1: "a", None: "b", b"k": "c", "s": "d"},
            {"1": "a", "null": "b", '{"base64": "aw=="}': "c", "s": "d"},
        ),
    ],
)
def test_cli_prints_non_json_types_as_closest_json_equivalent(value: Any, shown: Any) -> None:
    assert jsonable(value) == shown
    json.dumps(jsonable(value), allow_nan=False)


@pytest.mark.parametrize("text", ["3.10", " 19.90\n", "0.10", "1.100"])
def test_cli_refuses_a_number_that_may_be_a_version(text):
    with pytest.raises(click.UsageError, match=f"would become {float(text)}: pass --raw for text, or --json"):
        parse_value(text, raw=None)
    assert (parse_value(text, raw=True), parse_value(text, raw=False)) == (text, float(text))


@pytest.mark.parametrize("text", ["77950e8", "1234E56", "0e123456"])
def test_cli_keeps_a_commit_hash_as_text(text, capsys):
    assert parse_value(text, raw=None) == text
    assert parse_value(f"[{text}]", raw=None) == [parse_value(text, raw=False)] == [float(text)]
    assert not capsys.readouterr().err


def test_cli_with_json_refuses_text():
    with pytest.raises(click.UsageError, match="not valid JSON at line 1, column 1"):
        parse_value("hello", raw=False)


@pytest.mark.parametrize(
    "text",
    [
        *("3.0", "3.11", "100", "-3.10", "1e6", "1000e3", "1e-05", "0.500000", "1767490263.123456780"),
        *('"3.10"', "[3.10]", '{"price": 19.90}', "03.10", "3.10.0", "1234e567"),
    ],
)
def test_cli_accepts_ordinary_numbers_and_text(text):
    assert parse_value(text, raw=None) == json_or_text(text)


def test_toml_writer_round_trips_settings() -> None:
    settings = {
        "text": 'quote " backslash \\ newline \n tab \t del \x7f snow ☃ 😀',
        "number": 7,
        "share": 0.5,
        "flag": True,
        "list": ["a", 1],
        "peers": {"replica-0": "127.0.0.1:1", "dotted.name": "x"},
    }
    assert tomllib.loads(toml_text(settings)) == settings
    with pytest.raises(TypeError, match="cannot be None"):
        toml_text({"nothing": None})
