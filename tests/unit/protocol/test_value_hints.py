"""The expression that an error suggests storing instead is valid, storable, and preserves the content."""

import collections
import datetime
import decimal
import enum
import fractions
import ipaddress
import pathlib
import re
import types
import uuid
from typing import Any

import numpy
import pytest

from raftcoord.protocol.values import pack_name, pack_value, unpack_value

NOON = datetime.datetime(2024, 7, 1, 12)
SECOND = datetime.timedelta(seconds=1)


def advised(value: Any) -> Any:
    """Evaluate the hint in the error for a value, and return the result after a round trip."""
    with pytest.raises(TypeError) as refusal:
        pack_value([value])
    found = re.search(r": (?:store|use) (.*?)(?:, or .*)?$", str(refusal.value))
    expression = f"value{found[1]}" if found[1].startswith(".") else found[1]
    names: dict[str, Any] = {"value": value, "datetime": datetime.datetime, "date": datetime.date}
    if "datetime.UTC" in expression:
        names["datetime"] = datetime
    return unpack_value(pack_value(eval(expression, names)))  # as a user would


class Zone(datetime.tzinfo):
    """A zone like those of libraries that predate `zoneinfo`."""

    def utcoffset(self, moment: datetime.datetime | None) -> datetime.timedelta:
        return datetime.timedelta(0)

    tzname = dst = lambda *_: None


class Meters(float):
    unit: str


def meters(number: float) -> Meters:
    value = Meters(number)
    value.unit = "m"
    return value


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        (numpy.int64(5), 5),
        (numpy.float32(0.5), 0.5),
        (numpy.longdouble(0.5), 0.5),
        (numpy.complex64(1 + 2j), (1.0, 2.0)),
        (numpy.datetime64("2024-07-01T12:00", "ns"), NOON),
        (numpy.datetime64("NaT", "ns"), None),
        (numpy.timedelta64(1_000_000_000, "ns"), SECOND),
        (numpy.array([1, 2]), [1, 2]),
        (numpy.array(["2024-07-01T12:00"], "datetime64[ns]"), [NOON]),
        (numpy.array([10**9], "timedelta64[ns]"), [SECOND]),
        (numpy.array([1 + 2j]), ([1.0], [2.0])),
        (numpy.array([0.5], numpy.longdouble), [0.5]),
        (meters(1.5), 1.5),
        (1 + 2j, (1.0, 2.0)),
        (bytearray(b"a"), b"a"),
        (memoryview(b"a"), b"a"),
        (range(2), [0, 1]),
        (collections.deque([1]), [1]),
        (collections.ChainMap({"a": 1}), {"a": 1}),
        (types.SimpleNamespace(a=1), {"a": 1}),
        (fractions.Fraction(1, 3), "1/3"),
        (pathlib.PurePosixPath("a/b"), "a/b"),
        (ipaddress.ip_address("127.0.0.1"), "127.0.0.1"),
        (NOON.replace(tzinfo=Zone()), NOON.replace(tzinfo=datetime.UTC)),
    ],
)
def test_unsupported_type_hint_yields_storable_value(value: Any, stored: Any) -> None:
    found = advised(value)
    assert (found, type(found)) == (stored, type(stored))


def test_unsupported_type_hint_yields_storable_value_for_pandas() -> None:
    pandas = pytest.importorskip("pandas")
    days = pandas.to_datetime(["2024-07-01 12:00", "2024-07-02 12:00"])
    gap = pandas.to_datetime(["2024-07-01 12:00", None])
    assert advised(pandas.DataFrame({"day": days, "n": [1, 2]})) == {"day": list(days), "n": [1, 2]}
    assert advised(pandas.DataFrame({"day": gap})) == ",day\n0,2024-07-01 12:00:00\n1,\n"
    assert advised(pandas.Series(days)) == list(days)
    assert "2024-07-01" in advised(pandas.Series(gap))
    assert advised(days) == list(days)
    assert advised(pandas.NaT) is None
    assert advised(pandas.NA) is None
    assert advised(pandas.Period("2024-07")) == "2024-07"
    precise = pandas.Timestamp("2024-07-01T12:00:00.000000001")
    assert pandas.Timestamp(advised(precise)) == precise
    assert pandas.Timedelta(advised(pandas.Timedelta("1ns"))) == pandas.Timedelta("1ns")
    for zone in (None, "UTC", "Europe/Berlin"):
        moment = pandas.Timestamp("2024-07-01 12:00", tz=zone)
        found = unpack_value(pack_value(moment))
        assert (found, type(found)) == (moment, datetime.datetime)


class Color(enum.StrEnum):
    RED = "red"


class Level(enum.IntEnum):
    HIGH = 3


class Old(str, enum.Enum):  # noqa: UP042  # common in applications
    RED = "red"


Point = collections.namedtuple("Point", "x y")


class Insensitive(str):
    """Strings that are equal although their characters differ, as in some libraries."""

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, str) and self.lower() == other.lower()

    def __hash__(self) -> int:
        return hash(self.lower())


class Exact(str):
    """Strings that are unequal although their characters match."""

    __slots__ = ()
    __eq__ = object.__eq__
    __hash__ = object.__hash__


def moved_to_end() -> collections.OrderedDict[str, int]:
    ordered = collections.OrderedDict(a=1, b=2)
    ordered.move_to_end("a")
    return ordered


@pytest.mark.parametrize(
    ("value", "plain"),
    [
        (Color.RED, "red"),
        (Old.RED, "red"),
        (Level.HIGH, 3),
        (numpy.float64(0.5), 0.5),
        (numpy.str_("a"), "a"),
        (Insensitive("A"), "A"),
        (Point(1, Color.RED), (1, "red")),
        (moved_to_end(), {"b": 2, "a": 1}),
        (collections.defaultdict(list, a=[Level.HIGH]), {"a": [3]}),
        (collections.Counter("aab"), {"a": 2, "b": 1}),
        ({Color.RED: Level.HIGH, Level.HIGH: 1}, {"red": 3, 3: 1}),
        ({Color.RED, "blue"}, {"red", "blue"}),
        (type("Id", (uuid.UUID,), {"__slots__": ()})(int=7), uuid.UUID(int=7)),
        (type("Money", (decimal.Decimal,), {"__slots__": ()})("1.50"), decimal.Decimal("1.50")),
    ],
)
def test_subclass_value_is_stored_as_base_type(value: Any, plain: Any) -> None:
    found = unpack_value(pack_value(value))
    assert (found, type(found)) == (plain, type(plain))
    assert repr(found) == repr(plain) or type(plain) is set  # compares nested types and order
    assert pack_value(value) == pack_value(plain)


def test_pack_value_rejects_subclass_keys_that_collide_as_base_type() -> None:
    for values in ({Exact("a"): 1, Exact("a"): 2}, {Exact("a"), Exact("a")}):
        assert len(values) == 2
        with pytest.raises(ValueError, match="would be duplicates after conversion to their base types"):
            pack_value(values)


def test_enum_member_packs_as_name_like_plain_value() -> None:
    assert pack_name(Color.RED) == pack_name("red")
    assert pack_name(("jobs", Level.HIGH)) == pack_name(("jobs", 3))
    with pytest.raises(TypeError, match="not bool"):
        pack_name(True)
