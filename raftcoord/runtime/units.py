"""Parses sizes, durations and other setting values from strings such as "16 MiB", "1h30m" or "INFO".

A bare number has the unit in the setting's name: `segment_bytes`, `heartbeat_ms`, `verify_every_s`.
"""

import math
import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Any, Final, Literal, get_args, get_origin

# A comma is a thousands separator only before a unit, and only in groups of three: "1,5 s" is an error.
_PART: Final = re.compile(
    r"([1-9][0-9]{0,2}(?:,[0-9]{3})+(?:\.[0-9]+)?(?=\s*[a-z])|[0-9]*\.?[0-9]+(?:e[+-]?[0-9]+)?)\s*([a-zµ]*)\s*"
)
_SETTING_NUMBER: Final = re.compile(r"[0-9]{0,30}(?:\.[0-9]{1,30})?")  # bounds the cost of exact arithmetic
# "500M" is left out: it is decimal in Kubernetes, and binary in Docker and systemd.
_SIZES: Final[Mapping[str, float]] = {
    **dict.fromkeys(("b", "byte", "bytes"), 1),
    **{f"{letter}b": 1000**power for power, letter in enumerate("kmgtpe", 1)},
    **{letter + end: 1024**power for power, letter in enumerate("kmgtpe", 1) for end in ("i", "ib")},
}
SECONDS_BY_UNIT: Final[Mapping[str, float]] = {
    **dict.fromkeys(("us", "µs"), 1e-6),
    "ms": 1e-3,
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3600),
    **dict.fromkeys(("d", "day", "days"), 86_400),
    **dict.fromkeys(("w", "week", "weeks"), 604_800),
}
# By the unit in a setting's name: the factor for a bare number, the accepted suffixes, and an error hint.
_UNITS: Final[dict[str, tuple[float, Mapping[str, float], str]]] = {
    "bytes": (1, _SIZES, "a size: use a number of bytes, or add a unit (kB, MB, GB, KiB, MiB, GiB)"),
    "ms": (1e-3, SECONDS_BY_UNIT, "a duration: use a number of milliseconds, or add a unit (ms, s, min, h)"),
    "s": (1, SECONDS_BY_UNIT, "a duration: use a number of seconds, or add a unit (ms, s, min, h)"),
}
_COUNT: Final[tuple[float, Mapping[str, float], str]] = (1, {}, "a number")
_ALIASES: Final = {"warn": "warning"}


def split_quantity(text: str, units: Mapping[str, float], bare: float = 1) -> list[tuple[str, float]]:
    """Return each number in a text such as "1h30m" with its unit's factor, or [] if the text is malformed.

    Units must descend. Only a lone number may omit its unit, and then has the factor `bare`.
    """
    parts: list[tuple[str, float]] = []
    rest = text.strip().lower()
    while match := _PART.match(rest):
        rest = rest[match.end() :]
        factor = units.get(match[2]) if match[2] or parts or rest else bare
        if factor is None or (parts and factor >= parts[-1][1]):
            return []
        parts.append((match[1].replace(",", ""), factor))
    return [] if rest else parts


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
        raise ValueError(f"{text!r:.100} is not valid; use {', '.join(choices[:-1])} or {choices[-1]}")
    return word


def _parse_number(name: str, base_type: Any, text: str) -> Any:
    unit, units, meaning = next((_UNITS[part] for part in name.split("_") if part in _UNITS), _COUNT)
    parts = split_quantity(text, units, unit)
    if not parts or not all(_SETTING_NUMBER.fullmatch(digits) for digits, _ in parts):
        raise ValueError(f"{text!r:.100} is not {meaning}")
    number = sum(Decimal(digits) * Decimal(str(factor)) for digits, factor in parts) / Decimal(str(unit))
    if base_type is float:
        return float(number)
    # "1.2 GiB" is rounded up to whole bytes: never to 0, which can mean no limit.
    if number != int(number) and not (units is _SIZES and parts[-1][1] > 1):
        raise ValueError(f"{text!r:.100} is not a whole number")
    return math.ceil(number)
