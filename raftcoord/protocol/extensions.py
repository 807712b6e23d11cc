"""The single values that msgpack lacks: each is packed as a list of plain parts.

To add a type, give it the next free code, and as its `since` the version that its release brings
(`versions.py`). Sets and tuples are in `values.py`, because they hold other values.

Invariants:
  1. A code has one meaning for ever.
  2. A value has one form. So equal parts are equal values, and replicas on different releases of Python,
     which read texts more or less generously, agree on what is valid.
  3. Only clients look up time zones: their databases differ from machine to machine. Replicas never decode
     what is newer than version 1.
"""

from __future__ import annotations

import datetime
import decimal
import functools
import io
import uuid
import zoneinfo
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, Final, NoReturn

import msgspec

# Far beyond what Python's default context computes with, and far below what a 32-bit platform can hold.
EXPONENT_MAX: Final = 10_000_000
_SECOND: Final = datetime.timedelta(seconds=1)
_UTC_NAMES: Final = ("UTC", "Etc/UTC")
# As in RFC 8536: the numbers of what follows, then a single kind of time, without an offset, and its name.
_UTC_FILE: Final = b"TZif" + bytes(32) + bytes([0, 0, 0, 1, 0, 0, 0, 4]) + bytes(6) + b"UTC\0"


class Extension(msgspec.Struct, frozen=True):
    """How values of a type are packed.

    Attributes:
        code: of the msgpack extension.
        parts: returns the list that stands for a value. Raises TypeError or ValueError.
        value: returns the value, given the parts. Raises anything if they are wrong.
        since: the version that a cluster must have before such a value can be stored.
    """

    code: int
    parts: Callable[[Any], list[Any]]
    value: Callable[..., Any]
    since: int = 1


class UnknownZone(Exception):
    """This machine does not know the time zone of a value; the text is its name."""


def _reject_zone(value: datetime.datetime | datetime.time, reason: str) -> NoReturn:
    kind = type(value).__name__
    hint = "use .astimezone(datetime.UTC)" if kind == "datetime" else "store its name next to the time"
    raise TypeError(f"cannot store a {kind} with {reason}: {hint}")


def _time_parts(value: datetime.datetime | datetime.time) -> list[Any]:
    if value.tzinfo is not None:
        if type(value.tzinfo) is not datetime.timezone:  # another class would come back as a fixed offset
            _reject_zone(value, f"a tzinfo of type {type(value.tzinfo).__qualname__}")
        offset = value.utcoffset()
        if offset and abs(offset) < _SECOND:  # Python reads its text as UTC
            _reject_zone(value, "an offset of less than a second")
    return [value.isoformat(), value.fold]


def _zoned_parts(value: datetime.datetime | datetime.time) -> list[Any]:
    """Return the time on the clocks of the zone, and the name of the zone, as a pickle has them."""
    zone = value.tzinfo
    assert isinstance(zone, zoneinfo.ZoneInfo)
    if zone.key is None:
        _reject_zone(value, "a ZoneInfo that has no key")
    try:
        known = _load_zone(zone.key)
    except (UnknownZone, ValueError):
        _reject_zone(value, f"the time zone {zone.key!r:.100}, which is not in this machine's database")
    if known is not zone and value.replace(tzinfo=known).utcoffset() != value.utcoffset():
        _reject_zone(value, f"a ZoneInfo that differs from ZoneInfo({zone.key!r:.100})")
    return [value.replace(tzinfo=None).isoformat(), value.fold, zone.key]


def _load_zone(key: str) -> zoneinfo.ZoneInfo:
    """Return a time zone. Raises UnknownZone; TypeError or ValueError if no zone can have this name."""
    try:
        return zoneinfo.ZoneInfo(key)
    except (zoneinfo.ZoneInfoNotFoundError, OSError):  # some releases of Python try to read a folder
        if key in _UTC_NAMES:
            return _utc(key)
        raise UnknownZone(key) from None


@functools.cache
def _utc(key: str) -> zoneinfo.ZoneInfo:
    """Return UTC as a `ZoneInfo` without any files. `datetime.UTC` would be stored as another value."""
    return zoneinfo.ZoneInfo.from_file(io.BytesIO(_UTC_FILE), key)


def _decimal_parts(value: decimal.Decimal) -> list[Any]:
    if value.is_snan():
        raise ValueError("cannot store a signaling NaN: it cannot be compared")
    if abs(value.adjusted()) > EXPONENT_MAX:
        raise ValueError(f"cannot store a Decimal with an exponent beyond {EXPONENT_MAX}")
    return [str(value).upper()]  # the context decides between "e" and "E"


EXTENSIONS: Final[dict[type, Extension]] = {
    datetime.datetime: Extension(
        2, _time_parts, lambda text, fold: datetime.datetime.fromisoformat(text).replace(fold=fold)
    ),
    datetime.timedelta: Extension(
        3, lambda value: [value.days, value.seconds, value.microseconds], datetime.timedelta
    ),
    uuid.UUID: Extension(6, lambda value: [value.bytes], lambda data: uuid.UUID(int=int.from_bytes(data))),
    decimal.Decimal: Extension(7, _decimal_parts, decimal.Decimal),
    datetime.date: Extension(8, lambda value: [value.toordinal()], datetime.date.fromordinal),
    datetime.time: Extension(
        9, _time_parts, lambda text, fold: datetime.time.fromisoformat(text).replace(fold=fold)
    ),
}
ZONED: Final[dict[type, Extension]] = {  # the same types with a `ZoneInfo`
    datetime.datetime: Extension(
        10,
        _zoned_parts,
        lambda text, fold, key: datetime.datetime.fromisoformat(text).replace(
            fold=fold, tzinfo=_load_zone(key)
        ),
        since=2,
    ),
    datetime.time: Extension(
        11,
        _zoned_parts,
        lambda text, fold, key: datetime.time.fromisoformat(text).replace(fold=fold, tzinfo=_load_zone(key)),
        since=2,
    ),
}


def extension_for(value: Any) -> Extension | None:
    """Return how a value is packed; None if values of its type are not."""
    kind = type(value)
    if kind in ZONED and type(value.tzinfo) is zoneinfo.ZoneInfo:
        return ZONED[kind]
    return EXTENSIONS.get(kind)


def extension_for_code(code: int) -> Extension | None:
    """Return how the values with this code are packed; None if this release does not know it."""
    known: Iterator[Extension] = chain(EXTENSIONS.values(), ZONED.values())
    return next((extension for extension in known if extension.code == code), None)
