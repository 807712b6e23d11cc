"""Names and values as text that is safe to show.

Invariants:
  1. Whatever users write is made `visible` (`protocol/sanitize.py`).
"""

from __future__ import annotations

import base64
import datetime
import decimal
import json
import math
import uuid
from typing import Any, NoReturn

from raftcoord.protocol.sanitize import CONTROL_CHARS, escape_controls, escape_lines


def json_text(value: Any) -> str:
    """Return a stored value as JSON on one line."""
    return escape_controls(json.dumps(jsonable(value), ensure_ascii=False))


def json_lines(value: Any) -> str:
    """Return a stored value as JSON on several lines."""
    return escape_lines(json.dumps(jsonable(value), ensure_ascii=False, indent=2))


def parse_json(text: str) -> Any:
    """Return the value that is written as JSON. Raises ValueError or RecursionError."""
    return json.loads(text, parse_constant=_reject_constant, parse_float=_parse_finite_float)


def _parse_finite_float(text: str) -> float:
    """Return a number; refuse one that would become infinite, such as a commit's hash 1234e567."""
    number = float(text)
    if math.isinf(number):
        raise ValueError(f"{text} is too large for a number")
    return number


def _reject_constant(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not JSON")


def duration_text(seconds: float) -> str:
    """Return a duration in its largest unit, rounded down: "5 min"."""
    for unit, unit_s in (("d", 86_400), ("h", 3600), ("min", 60)):
        if seconds >= unit_s:
            return f"{int(seconds // unit_s)} {unit}"
    return f"{int(seconds)} s"


def name_text(name: Any) -> str:
    """Return the name of an object: as it is, or as JSON if that would not show it."""
    return name if isinstance(name, str) and name and not CONTROL_CHARS.search(name) else json_text(name)


def jsonable(value: Any) -> Any:
    """Return a stored value in terms of JSON.

    Tuples and sets become lists, dates and times ISO text, UUIDs and Decimals text, timedeltas seconds,
    bytes {"base64": text}, and keys text.
    """
    if isinstance(value, bytes):
        return {"base64": base64.b64encode(value).decode()}
    if isinstance(value, datetime.date | datetime.time):
        return value.isoformat()
    if isinstance(value, uuid.UUID | decimal.Decimal):
        return str(value)
    if isinstance(value, datetime.timedelta):
        return value.total_seconds()
    if isinstance(value, list | tuple):
        return [jsonable(item) for item in value]
    if isinstance(value, set | frozenset):  # in an order that does not change from run to run
        return sorted((jsonable(item) for item in value), key=json.dumps)
    if isinstance(value, dict):
        return {_json_key(key): jsonable(item) for key, item in value.items()}
    return value


def _json_key(key: Any) -> str:
    return key if isinstance(key, str) else json.dumps(jsonable(key))
