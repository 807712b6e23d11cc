"""Handles with a `type`: values round-trip unchanged, or are rejected with a clear error."""

import datetime
import enum
import math
import sys
import uuid
from collections import namedtuple
from collections.abc import Callable
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Annotated, Any, NamedTuple, TypedDict

import msgpack
import msgspec
import pytest

from raftcoord.client.values import typed_values
from raftcoord.client.values.typed_values import converters, unpack_all
from raftcoord.protocol.errors import WrongType
from raftcoord.protocol.values import pack_value, unpack_value


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Level(enum.IntEnum):
    LOW = 1


@dataclass(frozen=True)
class Part:
    id: uuid.UUID
    price: Decimal
    color: Color = Color.RED


@dataclass
class Job:
    parts: list[Part]
    tags: set[str] = field(default_factory=set)
    due: datetime.datetime | None = None
    extra: Any = None


class Place(NamedTuple):
    x: int
    y: float


class Limits(TypedDict):
    rate: int


class Circle(msgspec.Struct, tag=True, rename="camel"):
    radius_m: float


class Square(msgspec.Struct, tag=True):
    side: float


class Row(msgspec.Struct, array_like=True):
    name: str
    when: datetime.date


PART = Part(uuid.UUID(int=5), Decimal("1.50"), Color.BLUE)


@pytest.mark.parametrize(
    ("kind", "value", "stored"),
    [
        (int, 5, 5),
        (str, "a", "a"),
        (float, 1.5, 1.5),
        (bytes, b"\xff", b"\xff"),
        (set[int], {1, 2}, {1, 2}),
        (Color, Color.RED, "red"),
        (Level, Level.LOW, 1),
        (int | None, None, None),
        (Limits, {"rate": 1}, {"rate": 1}),
        (tuple[int, str], (1, "a"), (1, "a")),
        (dict[Color, int], {Color.RED: 1}, {"red": 1}),
        (Place, Place(1, 2.0), (1, 2.0)),
        (frozenset[Color], frozenset({Color.RED}), frozenset({"red"})),
        (Circle | Square, Circle(2.0), {"type": "Circle", "radiusM": 2.0}),
        (Row, Row("a", datetime.date.min), None),
        (Part, PART, {"id": PART.id, "price": PART.price, "color": "blue"}),
        (
            list[Job],
            [Job([PART], {"a"}, datetime.datetime(2024, 1, 1, tzinfo=datetime.UTC), {"x": {1}})],
            None,
        ),
        (datetime.timedelta, datetime.timedelta(1), None),
        (datetime.time, datetime.time(1), None),
        (Any, {1: (2,)}, {1: (2,)}),
        (list, [(1, {2})], [(1, {2})]),
        (Annotated[int, msgspec.Meta(ge=0)], 1, 1),
    ],
    ids=repr,
)
def test_typed_value_round_trips_unchanged(kind: Any, value: Any, stored: Any) -> None:
    pack, unpack = converters(kind, "variable 'x'")
    blob = pack(value)
    found = unpack(blob)
    assert found == value
    assert type(found) is type(value)
    assert repr(found) == repr(value) or "set" in repr(value)
    if stored is not None:
        assert unpack_value(blob) == stored


class Word(enum.StrEnum):
    YES = "yes"


@pytest.mark.parametrize(
    ("kind", "value", "stored"),
    [
        (str, Word.YES, "yes"),
        (int, Level.LOW, 1),
        (dict[str, int], {Word.YES: Level.LOW}, {"yes": 1}),
        (tuple[int, float], Place(1, 2.0), (1, 2.0)),
    ],
    ids=repr,
)
def test_typed_handle_accepts_subclass_of_declared_type(kind: Any, value: Any, stored: Any) -> None:
    pack, unpack = converters(kind, "variable 'x'")
    found = unpack(pack(value))
    assert (found, repr(found)) == (stored, repr(stored))


def test_float_type_accepts_nan_and_int() -> None:
    pack, unpack = converters(list[float], "x")
    assert math.isnan(unpack(pack([math.nan]))[0])
    assert unpack(pack([1])) == [1.0]
    assert type(unpack(pack([1]))[0]) is float


Other = namedtuple("Other", "a")


@pytest.mark.parametrize(
    ("kind", "value", "text"),
    [
        (int, "5", "has type=int: Expected `int`, got `str`"),
        (int, True, "Expected `int`, got `bool`"),
        (int, None, "Expected `int`, got `null`"),
        (list[float], [0.5, 2**53 + 1], "would be read back as"),
        (Part, {"id": 1}, "type=Part: Expected `uuid`, got `int`"),
        (Color, "red", "'red' would be read back as <Color.RED: 'red'>"),
        (list[int], (1, 2), r"\(1, 2\) would be read back as \[1, 2\]"),
        (Limits, {"rate": "x"}, r"at `\$.rate`"),
        (datetime.date, "2024-01-01", "got `str`"),
        (
            Job,
            Job([], extra=PART),
            "would be read back as",
        ),  # `extra` is untyped, so it would not be decoded as a Part
        (Annotated[int, msgspec.Meta(ge=0)], -1, "Expected `int` >= 0"),
        (object, object(), "cannot store a value of type builtins.object"),
    ],
)
def test_typed_handle_rejects_value_of_wrong_type(kind: Any, value: Any, text: str) -> None:
    pack, _ = converters(kind, "variable 'x'")
    with pytest.raises(TypeError, match=text):
        pack(value)


class Pair(NamedTuple):
    first: Any
    second: Any


@pytest.mark.parametrize(
    "around",
    [
        lambda *parts: list(parts),
        lambda *parts: parts,
        lambda *parts: Pair(parts[0], list(parts[1:])),
        lambda *parts: dict(enumerate(parts)),
        lambda *parts: Job([], extra=list(parts)),
        lambda *parts: [[], [list(parts)]],
    ],
    ids=["list", "tuple", "named tuple", "dict", "dataclass", "lists"],
)
def test_typed_handle_rejects_value_if_any_element_would_not_round_trip(around: Callable[..., Any]) -> None:
    """Under `Any`, nothing marks an element as a `Part`, so it would be decoded as a dict."""
    value = around(1, "a", [])
    pack, unpack = converters(type(value), "x")
    assert unpack(pack(value)) == value
    for parts in ((PART, 1, 2), (1, PART, 2), (1, 2, PART)):
        with pytest.raises(TypeError, match="would be read back as"):
            pack(around(*parts))


@pytest.mark.parametrize("kind", [list[float], tuple[float, ...], set[float], frozenset[float]], ids=repr)
def test_packing_typed_numbers_makes_no_python_call_per_item(kind: Any) -> None:
    pack, _ = converters(kind, "x")
    value, calls = kind(map(float, range(1000))), []
    sys.setprofile(lambda frame, event, argument: calls.append(frame.f_globals is vars(typed_values)))
    try:
        blob = pack(value)
    finally:
        sys.setprofile(None)
    assert blob == pack_value(value)
    assert 0 < sum(calls) < 100


@dataclass
class Trail:
    steps: Any

    def __post_init__(self) -> None:
        self.steps.append("validated")


def test_validator_cannot_modify_the_list_that_is_being_written() -> None:
    pack, _ = converters(Trail, "x")
    trail = Trail([])
    with pytest.raises(TypeError, match="would be read back as"):
        pack(trail)
    assert trail.steps == ["validated"]


def test_reading_mismatched_value_raises_wrong_type_carrying_value() -> None:
    _, unpack = converters(Part, "variable 'x'")
    with pytest.raises(
        WrongType, match="variable 'x' has type=Part, but contains 'abc': Expected `object`, got `str`"
    ) as info:
        unpack(pack_value("abc"))
    assert info.value.value == "abc"
    _, unpack = converters(int, "queue 'x'")
    with pytest.raises(WrongType) as info:
        unpack_all(unpack, map(pack_value, (1, "two", 3)))
    assert info.value.value == [1, "two", 3]
    assert "dequeued is in this error's `value`" in info.value.__notes__[0]


@dataclass
class Rank:
    name: str

    def __post_init__(self) -> None:
        _ = {"first": 1}[self.name]


def test_undecodable_batch_is_preserved_in_wrong_type_error() -> None:
    """This holds both when user code rejects the value and when its type is from a newer release."""
    _, unpack = converters(Rank, "queue 'x'")
    newer = msgpack.packb(msgpack.ExtType(99, b"\x90"))
    for blob, value in ((pack_value({"name": "last"}), {"name": "last"}), (newer, newer)):
        with pytest.raises(WrongType) as info:
            unpack_all(unpack, [pack_value({"name": "first"}), blob])
        assert info.value.value == [{"name": "first"}, value]


def test_unsupported_type_argument_is_rejected_immediately() -> None:
    with pytest.raises(TypeError, match=r"variable 'x': type=.* is not supported"):
        converters(list[int] | set[int], "variable 'x'")


def test_typed_handle_rejects_self_referential_value() -> None:
    loop: list[Any] = []
    loop.append(loop)
    pack, _ = converters(list, "x")
    with pytest.raises(ValueError, match="nested too deep"):
        pack(loop)


def test_untyped_handle_uses_plain_codec_directly() -> None:
    assert converters(None, "x") == (pack_value, unpack_value)


@pytest.mark.parametrize(
    "base",
    [
        "class Base[T: OnlyForTypeCheckers]: ...",
        "class Base[T: list[T]]: ...",
        "type Key = OnlyForTypeCheckers\nclass Base[T](Root[Key]): ...",
        "type Key = list[Key]\nclass Base[T](Root[Key]): ...",
    ],
)
def test_lazy_bound_or_alias_may_be_undefined_or_recursive(base: str) -> None:
    names = {"__name__": __name__}
    exec(f"class Root[T]: ...\n{base}", names)

    @dataclass
    class Task(names["Base"][int]):
        size: int

    pack, unpack = converters(Task, "variable")
    assert unpack(pack(Task(1))) == Task(1)
