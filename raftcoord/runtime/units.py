"""Parses setting values from strings such as "16 MiB", "5s" or "INFO", in all three sources.

A bare number has the unit in the setting's name: `segment_bytes`, `heartbeat_ms`, `verify_every_s`.
"""

from __future__ import annotations

import re
from decimal import Decimal
from typing import Any, Final, Literal, get_args, get_origin

_NUMBER: Final = re.compile(r"(\d{1,30}(?:\.\d{1,30})?)\s*([a-z]*)", re.ASCII)
_SIZES: Final = {
    "b": 1,
    **{f"{letter}b": 1000**power for power, letter in enumerate("kmgt", 1)},
    **{f"{letter}ib": 1024**power for power, letter in enumerate("kmgt", 1)},
}
_TIMES_MS: Final = {"ms": 1, "s": 1000, "sec": 1000, "m": 60_000, "min": 60_000, "h": 3_600_000}
# By the unit in a setting's name: the factor for a bare number, the accepted suffixes, and an error hint.
_UNITS: Final[dict[str, tuple[int, dict[str, int], str]]] = {
    "bytes": (1, _SIZES, "a size: use a number of bytes, or add a unit (kB, MB, GB, KiB, MiB, GiB)"),
    "ms": (1, _TIMES_MS, "a duration: use a number of milliseconds, or add a unit (ms, s, min, h)"),
    "s": (1000, _TIMES_MS, "a duration: use a number of seconds, or add a unit (ms, s, min, h)"),
}
_COUNT: Final[tuple[int, dict[str, int], str]] = (1, {}, "a number")
_ALIASES: Final = {"warn": "warning"}


def parse_value(name: str, kind: Any, text: str) -> Any:
    """Parse `text` as a value of the setting `name`, without checking its range.

    Args:
        kind: the setting's type annotation.

    Raises:
        ValueError: `text` cannot be parsed. The message says what is accepted.
    """
    base_type = get_args(kind)[0] if hasattr(kind, "__metadata__") else kind
    if get_origin(base_type) is Literal:
        return _parse_choice(get_args(base_type), text)
    if base_type is bool:
        return _parse_choice(("true", "false"), text) == "true"
    return text if base_type is str else _parse_number(name, base_type, text)


def _parse_choice(choices: tuple[str, ...], text: str) -> str:
    word = text.strip().lower()
    word = _ALIASES.get(word, word)
    if word not in choices:
        raise ValueError(f"{text!r} is not valid; use {', '.join(choices[:-1])} or {choices[-1]}")
    return word


def _parse_number(name: str, base_type: Any, text: str) -> Any:
    unit, units, meaning = next((_UNITS[part] for part in name.split("_") if part in _UNITS), _COUNT)
    match = _NUMBER.fullmatch(text.strip().lower())
    factor = None if match is None else units.get(match[2]) if match[2] else unit
    if match is None or factor is None:
        raise ValueError(f"{text!r} is not {meaning}")
    number = Decimal(match[1]) * factor / unit
    if base_type is float:
        return float(number)
    if number != int(number):
        raise ValueError(f"{text!r} is not a whole number")
    return int(number)
