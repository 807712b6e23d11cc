"""Turns texts into the values of settings: people write "16 MiB", "5s" or "INFO" in all three sources.

The name of a setting tells the unit of a plain number: `segment_bytes`, `heartbeat_ms`, `verify_every_s`.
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
# By the part of a setting's name: its unit, the units that a text may name, and what to write.
_UNITS: Final[dict[str, tuple[int, dict[str, int], str]]] = {
    "bytes": (1, _SIZES, "a size: write a number of bytes, or a unit: kB, MB, GB, KiB, MiB, GiB"),
    "ms": (1, _TIMES_MS, "a time: write a number of milliseconds, or a unit: ms, s, min, h"),
    "s": (1000, _TIMES_MS, "a time: write a number of seconds, or a unit: ms, s, min, h"),
}
_COUNT: Final[tuple[int, dict[str, int], str]] = (1, {}, "a number")
_ALIASES: Final = {"warn": "warning"}


def parse_value(name: str, kind: Any, text: str) -> Any:
    """Return the value that a text means for a setting; its range is not checked.

    Args:
        kind: the type of the setting.

    Raises:
        ValueError: it means none; the message says what to write.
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
        raise ValueError(f"{text!r} is unknown; write {', '.join(choices[:-1])} or {choices[-1]}")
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
