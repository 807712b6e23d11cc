"""What values of subclasses are stored as: a `StrEnum` as a `str`, a named tuple as a `tuple`.

Invariants:
  1. The plain value is equal to the given one, and has exactly the type that this is a kind of.
  2. If the given one has more than that, such as attributes of its own or nanoseconds, there is none.
"""

from __future__ import annotations

import datetime
import decimal
import enum
import uuid
from collections.abc import Callable
from typing import Any, Final


def _datetime(value: datetime.datetime) -> datetime.datetime:
    clock = (value.hour, value.minute, value.second, value.microsecond)
    return datetime.datetime(value.year, value.month, value.day, *clock, tzinfo=value.tzinfo, fold=value.fold)


def _time(value: datetime.time) -> datetime.time:
    clock = (value.hour, value.minute, value.second, value.microsecond)
    return datetime.time(*clock, tzinfo=value.tzinfo, fold=value.fold)


# The methods of the base classes: a subclass may have others, as `str` of an enum shows.
_SCALARS: Final[dict[type, Callable[[Any], Any]]] = {
    str: str.__str__,
    int: int.__int__,
    float: float.__float__,
    bytes: lambda value: bytes(memoryview(value)),
}
_CONVERTERS: Final[dict[type, Callable[[Any], Any]]] = {
    **_SCALARS,
    datetime.datetime: _datetime,
    datetime.date: lambda value: datetime.date(value.year, value.month, value.day),
    datetime.time: _time,
    datetime.timedelta: lambda value: datetime.timedelta(value.days, value.seconds, value.microseconds),
    decimal.Decimal: decimal.Decimal,
    uuid.UUID: lambda value: uuid.UUID(int=value.int),
    tuple: lambda value: tuple.__getitem__(value, slice(None)),
    list: list.copy,
    dict: dict,
    set: set,
    frozenset: frozenset,
}
# pandas has kinds of these with nanoseconds.
_COMPARED: Final = frozenset({datetime.datetime, datetime.date, datetime.timedelta})


def to_base_type(value: Any, *, is_key: bool = False) -> Any:
    """Return a value of a subclass as what it is a kind of; the same object if there is no such value.

    Args:
        is_key: it is the key of a dict, or a name: a `str`, `int`, `float` or `bytes`.
    """
    kinds = _SCALARS if is_key else _CONVERTERS
    kind = next((base for base in kinds if isinstance(value, base)), None)
    if kind is None or kind is type(value) or type(value) is bool:
        return value
    if not isinstance(value, enum.Enum) and _has_extra_state(value, kind):
        return value
    try:
        plain = kinds[kind](value)
    except (TypeError, ValueError, ArithmeticError):  # pandas' NaT is a datetime without a time
        return value
    return value if kind in _COMPARED and plain != value else plain


def _has_extra_state(value: Any, kind: type) -> bool:
    """Whether a value has something that a plain one of this kind cannot have."""
    if getattr(value, "__dict__", None):
        return True
    if kind is tuple and getattr(type(value), "n_fields", 0) > len(value):  # as `os.stat_result`
        return True
    classes = type(value).__mro__
    for base in classes[: classes.index(kind)]:
        slots = base.__dict__.get("__slots__", ())
        if any(hasattr(value, name) for name in ((slots,) if isinstance(slots, str) else slots)):
            return True
    return False
