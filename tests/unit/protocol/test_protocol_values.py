"""A value either round-trips with the same value and type, or is rejected with a clear error."""

import collections
import datetime
import decimal
import enum
import ipaddress
import math
import os
import sys
import threading
import time
import types
import uuid
import zoneinfo
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import msgpack
import numpy
import pytest

from raftcoord.protocol.errors import BadRequest, ValueTooLarge
from raftcoord.protocol.values import (
    DEPTH_MAX,
    VALUE_BYTES_MAX,
    pack_value,
    unpack_for_replica,
    unpack_value,
)

UTC = datetime.UTC
BERLIN = zoneinfo.ZoneInfo("Europe/Berlin")
PLUS_ODD = datetime.timezone(datetime.timedelta(hours=5, minutes=30, seconds=15, microseconds=7))


def same(left: Any, right: Any) -> bool:
    """Compare values, types and order recursively. NaN equals NaN."""
    if type(left) is not type(right):
        return False
    if isinstance(left, list | tuple):
        return len(left) == len(right) and all(map(same, left, right))
    if isinstance(left, dict):
        return same(list(left), list(right)) and same(list(left.values()), list(right.values()))
    if isinstance(left, float) and math.isnan(left):
        return math.isnan(right)
    if isinstance(left, datetime.datetime | datetime.time) and (left.tzinfo, left.fold) != (
        right.tzinfo,
        right.fold,
    ):
        return False
    if isinstance(left, decimal.Decimal):
        return bool(left.as_tuple() == right.as_tuple())
    if isinstance(left, set | frozenset):  # NaN is unordered and equals nothing
        return len(left) == len(right) and all(any(same(one, other) for other in right) for one in left)
    if isinstance(left, float) and math.copysign(1, left) != math.copysign(1, right):
        return False
    return bool(left == right)


@pytest.mark.parametrize(
    "value",
    [
        *(None, True, False, 0, 1, -1, 2**63 - 1, 2**63, 2**64 - 1, -(2**63)),
        *(0.0, -0.0, 1.5, math.inf, -math.inf, math.nan, sys.float_info.min, sys.float_info.max, 5e-324),
        *("", "text", "Ünïcödé \U0001f600 \x00", b"", b"\x00\xff", [], {}, ()),
        *([1, "a", None], [[[]]], (1,), ((), [()], {"a": ()}), [(1, (2, [3, (4,)]))]),
        {"tuple": ([{"deep": (1, b"2", {"x": (3,)})}],)},
        {1: "int", "1": "str", b"1": "bytes", None: "none", 2.5: "float"},
        {True: "bool key"},
        {1: "int key"},
        {"z": 1, "a": 2, "m": 3},
        [True, 1, 1.0, False, 0, 0.0],
        datetime.datetime(1, 1, 1),
        datetime.datetime(9999, 12, 31, 23, 59, 59, 999_999),
        datetime.datetime(2024, 10, 27, 2, 30, fold=1),
        datetime.datetime(2024, 10, 27, 2, 30, tzinfo=UTC, fold=1),
        datetime.datetime(2024, 2, 29, 12, 0, 0, 1, tzinfo=PLUS_ODD),
        datetime.datetime(2024, 2, 29, tzinfo=datetime.timezone(-datetime.timedelta(hours=23, minutes=59))),
        *(datetime.timedelta(0), datetime.timedelta.max, datetime.timedelta.min),
        {"when": [(datetime.datetime(2024, 1, 1, tzinfo=UTC), datetime.timedelta(milliseconds=-1))]},
        *(
            set(),
            frozenset(),
            {1, 2},
            {"a", "b"},
            {b"a"},
            frozenset({1.5}),
            {1, "1", b"1", None, 1.5},
            {True},
        ),
        *({1.0}, {-0.0}, {math.nan}, {math.nan, float("nan")}, {2**64 - 1, -1, -2}, {(1, "a"), (1, ("b",))}),
        *({frozenset({1}), frozenset({2, "a"})}, [{1}, {2}], {"ids": {uuid.UUID(int=7)}}, ({1},)),
        *(uuid.UUID(int=0), uuid.UUID(int=2**128 - 1), uuid.UUID("12345678-1234-5678-1234-567812345678")),
        *map(decimal.Decimal, ("0", "-0", "1.0", "1.00", "1E+5", "1E-7", "0.000001", "-12.340", "9" * 60)),
        *map(decimal.Decimal, ("NaN", "-NaN", "NaN123", "Infinity", "-Infinity", "1E+999999", "0E-1000026")),
        *(datetime.date.min, datetime.date(2024, 2, 29), datetime.date.max),
        *(datetime.time.min, datetime.time.max, datetime.time(2, 30, fold=1), datetime.time(1, tzinfo=UTC)),
        datetime.time(12, 0, 0, 1, tzinfo=PLUS_ODD, fold=1),
        *(datetime.datetime(2024, 10, 27, 2, 30, fold=fold, tzinfo=BERLIN) for fold in (0, 1)),
        *(datetime.datetime.max.replace(tzinfo=BERLIN), datetime.time(12, 0, fold=1, tzinfo=BERLIN)),
    ],
    ids=lambda value: type(value).__name__,
)
def test_value_round_trip_preserves_value_and_type(value: Any) -> None:
    assert same(unpack_value(pack_value(value)), value)


def test_strict_equality_helper_distinguishes_types() -> None:
    for left, right in [
        *((1, True), (1, 1.0), ([1], (1,)), ({1: 0}, {True: 0}), (0.0, -0.0), ("1", b"1"), ({1}, {1.0})),
        *(({1}, frozenset({1})), (decimal.Decimal("1.0"), decimal.Decimal("1.00"))),
        (datetime.time(1), datetime.time(1, fold=1)),
    ]:
        assert not same(left, right), (left, right)
    assert not same({"a": 1, "b": 2}, {"b": 2, "a": 1})


class Shape(enum.Enum):
    ROUND = 1


class Summer(datetime.tzinfo):
    """A zone whose offset depends on the date, like those of `zoneinfo`."""

    def utcoffset(self, moment: datetime.datetime | None) -> datetime.timedelta:
        return datetime.timedelta(hours=1) + self.dst(moment)

    def dst(self, moment: datetime.datetime | None) -> datetime.timedelta:
        return datetime.timedelta(hours=0 if moment is None or moment.month < 6 else 1)

    def tzname(self, moment: datetime.datetime | None) -> str:
        return "summer time" if self.dst(moment) else "winter time"


@dataclass
class Point:
    x: int


class Plain:
    def __init__(self) -> None:
        self.a = 1


class BaseModel:
    """Mimics pydantic's `BaseModel`, whose iterator yields pairs."""

    __module__ = "pydantic.main"

    def __iter__(self) -> Iterator[tuple[str, int]]:
        return iter([("a", 1)])


class Order(BaseModel):
    pass


@pytest.mark.parametrize(
    ("value", "name", "hint"),
    [
        (object(), "builtins.object", "store the parts that you need, for example as a dict"),
        (Plain(), f"{__name__}.Plain", "store vars(value), or make the type a dataclass and pass it"),
        (ValueError("a"), "builtins.ValueError", "store repr(value)"),
        (ipaddress.ip_network("10.0.0.0/8"), "ipaddress.IPv4Network", "store str(value)"),
        (collections.UserDict(a=1), "collections.UserDict", "store dict(value)"),
        (collections.UserList([1]), "collections.UserList", "store list(value)"),
        (collections.UserString("a"), "collections.UserString", "store str(value)"),
        (types.MappingProxyType({"a": 1}), "builtins.mappingproxy", "store dict(value)"),
        (os.environ, "os._Environ", "store dict(value)"),
        (Order(), f"{__name__}.Order", "store value.model_dump()"),
        (int, "builtins.type", "store its name"),
        (len, "builtins.builtin_function_or_method", "store its name and arguments"),
        (nested_function := lambda: 1, "builtins.function", "store its name and arguments"),
        (nested_function.__get__(1), "builtins.method", "store its name and arguments"),
        (sys.__stdout__, "_io.TextIOWrapper", "store its path, or its content"),
        (msgpack.Timestamp(1), "msgpack.ext.Timestamp", "store the parts that you need"),
        (Shape.ROUND, f"{__name__}.Shape", "as in Queue(name, type=Shape)"),
        (Point(1), f"{__name__}.Point", "as in Queue(name, type=Point)"),
        (numpy.bool_(True), None, "store value.item()"),
        (numpy.zeros(2), "numpy.ndarray", "store value.tolist()"),
    ],
    ids=lambda value: value if isinstance(value, str) else type(value).__name__,
)
def test_unsupported_value_error_names_type_and_gives_hint(value: Any, name: str | None, hint: str) -> None:
    """`test_value_hints.py` runs the hints for other types."""
    for wrapped in (value, [value], (1, value), {"key": value}, [({"a": (value,)},)]):
        with pytest.raises(TypeError) as refusal:
            pack_value(wrapped)
        text, _, found = str(refusal.value).partition(": ")
        assert text == f"cannot store a value of type {name}" or name is None
        assert hint in found


@pytest.mark.parametrize("key", [(1, 2), frozenset(), datetime.timedelta(1)], ids=repr)
def test_pack_value_rejects_unsupported_dict_key_type(key: Any) -> None:
    with pytest.raises(TypeError, match=f"dict key of type {type(key).__qualname__}"):
        pack_value({key: 1})


@pytest.mark.parametrize(
    ("zone", "what"),
    [
        (Summer(), "a tzinfo of type Summer"),
        (datetime.timezone(datetime.timedelta(microseconds=1)), "an offset of less than a second"),
        (datetime.timezone(-datetime.timedelta(microseconds=999_999)), "an offset of less than a second"),
    ],
)
def test_pack_value_rejects_tzinfo_that_cannot_round_trip(zone: datetime.tzinfo, what: str) -> None:
    value = datetime.datetime(2024, 1, 1, tzinfo=zone)
    with pytest.raises(TypeError, match=f"a datetime with {what}: use .astimezone"):
        pack_value(value)
    with pytest.raises(TypeError, match=f"a time with {what}: store the zone's name"):
        pack_value(value.timetz())


@pytest.mark.parametrize("number", [2**64, -(2**63) - 1, 10**400])
def test_pack_value_rejects_int_over_64_bits(number: int) -> None:
    for wrapped in (number, [number], (number,), {"a": number}, {number: "a"}):
        with pytest.raises(ValueError, match="an int must fit in 64 bits"):
            pack_value(wrapped)


@pytest.mark.parametrize("text", ["\ud800", "a\udfffb"])
def test_pack_value_rejects_lone_surrogates(text: str) -> None:
    for wrapped in (text, [text], (text,), {text: 1}, ((text,),)):
        with pytest.raises(ValueError, match="not valid Unicode"):
            pack_value(wrapped)


def test_value_size_limit_is_exact() -> None:
    overhead = len(pack_value(b"x" * 70_000)) - 70_000
    assert len(pack_value(b"x" * (VALUE_BYTES_MAX - overhead))) == VALUE_BYTES_MAX
    with pytest.raises(ValueTooLarge, match=rf"value of {VALUE_BYTES_MAX + 1} bytes exceeds the limit of"):
        pack_value(b"x" * (VALUE_BYTES_MAX - overhead + 1))
    with pytest.raises(ValueTooLarge, match="exceeds the limit of 3"):
        pack_value("abc", bytes_max=3)


def extension(code: int, data: Any) -> bytes:
    return msgpack.packb(msgpack.ExtType(code, data if type(data) is bytes else msgpack.packb(data)))


def in_tuples(levels: int, between: int = 0) -> bytes:
    """Return a blob of nested tuples with lists in between, which our client would never produce."""
    blob = b"\x90"
    for _ in range(levels):
        blob = b"\x91" * (between + 1) + extension(1, blob)
    return blob


NO_ELEMENTS: list[Any] = [[[1]], [{}], [1, 1], [1, True], 5, {1: 2}, b""]


@pytest.mark.parametrize(
    "blob",
    [
        *(b"", b"\xc1", b"\x92\x01", b"\x01\x02", b"\xa1\xff", b"\xdd\xff\xff\xff\xff", b"\x81\x90\x01"),
        *(extension(code, [1]) for code in (0, 10, 127)),
        *(extension(code, data) for code in (4, 5) for data in NO_ELEMENTS),
        *(extension(6, data) for data in ([], [b"short"], [b"x" * 17], ["x" * 16], [1], [b"x" * 16, 1])),
        *(
            extension(7, data)
            for data in ([], [""], ["x"], [1], [1.5], ["1e5"], ["sNaN"], ["SNAN"], ["1_0"], [" 1"])
        ),
        *(extension(7, data) for data in (["1E+99999999"], ["1E+" + "9" * 30], ["0E-99999999"], ["1", "2"])),
        *(extension(8, data) for data in ([], [0], [10**7], ["2024-01-01"], [2**63], [1, 2], [True, 1])),
        *(
            extension(9, data)
            for data in ([], ["25:00", 0], ["12", 0], ["12:00:00", 2], ["24:00:00", 0], [1, 0])
        ),
        extension(2, ["2024-01-01T24:00:00", 0]),  # Python 3.14 accepts this, older versions do not
        extension(2, ["2024-W01-1", 0]),
        *(extension(1, data) for data in (b"", b"\xc1", "ab", {1: 2}, 5, None)),
        *(extension(2, data) for data in ([], ["x", 0], ["2024-01-01", 2], [1, 0], ["2024-01-01"], "ab", 1)),
        *(extension(3, data) for data in ([], [10**10, 0, 0], ["a", 0, 0], [1, 2], [math.nan, 0, 0])),
        msgpack.packb(msgpack.Timestamp(1)),
        msgpack.packb([{"a": msgpack.Timestamp(1)}]),
        b"\x81" + extension(1, [1]) + b"\x01",  # a tuple as dict key: hashable, but never packed
        b"\x91" * (DEPTH_MAX + 1) + b"\x01",
        b"\x91" * 1000 + b"\x01",
        b"\x91" * 100_000 + b"\x01",
        b"\x81\xa1k" * (DEPTH_MAX + 1) + b"\x01",
        *(in_tuples(levels) for levels in (DEPTH_MAX, DEPTH_MAX + 1, 400, 5000)),
        in_tuples(DEPTH_MAX - 2, between=100),
    ],
    ids=lambda blob: blob[:12].hex() + f"-{len(blob)}",
)
def test_unpack_value_raises_bad_request_on_malformed_blob(blob: bytes) -> None:
    with pytest.raises(BadRequest, match="corrupt value"):
        unpack_value(blob)


def with_equal_hashes(count: int) -> list[uuid.UUID]:
    """Return UUIDs with colliding hashes. Adding one to a set compares it with all the others."""
    return [uuid.UUID(int=number * (2**61 - 1)) for number in range(count)]


@pytest.mark.slow
def test_value_codec_rejects_hash_collision_flood() -> None:
    assert len(set(map(hash, with_equal_hashes(50)))) == 1
    items = [msgpack.ExtType(6, msgpack.packb([item.bytes])) for item in with_equal_hashes(40_000)]
    keys = msgpack.Packer().pack_map_header(len(items)) + b"".join(
        msgpack.packb(item) + b"\x01" for item in items
    )
    for blob in (extension(4, items), extension(5, items), keys, extension(1, keys)):
        before = time.process_time()
        with pytest.raises(BadRequest, match=r"same hash|dict key"):
            unpack_value(blob)
        assert time.process_time() - before < 5
    with pytest.raises(ValueError, match="more than 100 elements of a set have the same hash"):
        pack_value(set(with_equal_hashes(101)))
    few = set(with_equal_hashes(100))
    assert unpack_value(pack_value(few)) == few


@pytest.mark.parametrize(
    "items",
    [range(1000), [str(n) for n in range(1000)], [(n, "a") for n in range(300)], [1, "1", 1.5, None, b"x"]],
    ids=lambda items: repr(items)[:20],
)
def test_equal_sets_pack_to_identical_bytes(items: Any) -> None:
    assert pack_value({-1, *items}) == pack_value({*reversed(items), -1})
    assert pack_value(set(items)) != pack_value(frozenset(items))


def test_set_encoding_is_independent_of_iteration_order() -> None:
    one, other = {0, 8}, {8, 0}  # both hash to the first slot of a small set
    assert list(one) != list(other)
    assert pack_value(one) == pack_value(other)
    assert pack_value({(0,), *one}) == pack_value({*other, (0,)})


def test_decimal_encoding_is_independent_of_decimal_context() -> None:
    value = decimal.Decimal("1E+30")
    blob = pack_value(value)
    with decimal.localcontext(decimal.Context(prec=2, capitals=0, traps=[])):
        assert pack_value(value) == blob
        assert same(unpack_value(blob), value)
        assert same(unpack_value(pack_value(decimal.Decimal("1.2345"))), decimal.Decimal("1.2345"))
        with pytest.raises(BadRequest):
            unpack_value(extension(7, ["x"]))


@pytest.mark.parametrize(("text", "error"), [("sNaN", "signaling NaN"), ("1E+10000001", "exponent")])
def test_pack_value_rejects_signaling_nan_and_huge_decimal_exponent(text: str, error: str) -> None:
    with pytest.raises(ValueError, match=error):
        pack_value([decimal.Decimal(text)])


def test_deeply_nested_blob_is_rejected_without_stack_overflow() -> None:
    refusals: list[str] = []

    def unpack() -> None:
        for levels in (DEPTH_MAX, 200, 2000):
            try:
                unpack_value(in_tuples(levels))
            except BadRequest as error:
                refusals.append(str(error))

    before = threading.stack_size(512 * 1024)
    try:
        thread = threading.Thread(target=unpack)
        thread.start()
    finally:
        threading.stack_size(before)
    thread.join()
    assert len(refusals) == 3


# Values up to `DEPTH_MAX` levels deep round-trip, and use no more stack than flat values.


def nested(wrap: Callable[[Any], Any], levels: int) -> Any:
    value: Any = 1
    for _ in range(levels):
        value = wrap(value)
    return value


WRAPS: list[Callable[[Any], Any]] = [
    lambda value: [value],
    lambda value: (value,),
    lambda value: {"k": value},
    lambda value: frozenset({value}),
    lambda value: [({"k": value},)],
]
LEVELS_OF_WRAP = [1, 1, 1, 1, 3]


@pytest.mark.parametrize(("wrap", "levels"), [*zip(WRAPS, LEVELS_OF_WRAP, strict=True)])
def test_value_nesting_limit_is_exact(wrap: Callable[[Any], Any], levels: int) -> None:
    deepest = nested(wrap, DEPTH_MAX // levels)
    assert unpack_value(pack_value(deepest)) == deepest
    for more in (DEPTH_MAX // levels + 1, 400):
        with pytest.raises(ValueError, match="nested deeper than 64 levels"):
            pack_value(nested(wrap, more))


def test_date_in_tuples_at_nesting_limit_round_trips() -> None:
    value: Any = datetime.date(2024, 1, 1)
    for _ in range(DEPTH_MAX):
        value = (value,)
    assert unpack_value(pack_value(value)) == value


def test_leaf_value_does_not_count_toward_nesting_limit() -> None:
    for leaf in (datetime.datetime(2024, 1, 1), datetime.timedelta(1), "text"):
        value = nested(lambda inner: [inner], DEPTH_MAX - 1)
        innermost = value
        while innermost[0] != 1:
            innermost = innermost[0]
        innermost[0] = [leaf]
        assert unpack_value(pack_value(value)) == value


def test_pack_value_rejects_self_referential_list() -> None:
    loop: list[Any] = []
    loop.append(loop)
    with pytest.raises(ValueError, match="nested deeper"):
        pack_value(loop)


def test_value_decoding_never_nests_msgpack_decoders(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each nested decoder would use about 50 KB of stack, and the stack size varies by platform."""
    active, unpackb = [0], msgpack.unpackb

    def counted(*args: Any, **options: Any) -> Any:
        assert not active[0]
        active[0] += 1
        try:
            return unpackb(*args, **options)
        finally:
            active[0] -= 1

    values = [nested(wrap, DEPTH_MAX // levels) for wrap, levels in zip(WRAPS, LEVELS_OF_WRAP, strict=True)]
    blobs = [pack_value(value) for value in (*values, [{"k": (datetime.date(2024, 1, 1),)}])]
    monkeypatch.setattr(msgpack, "unpackb", counted)
    for blob in blobs:
        unpack_value(blob)
        unpack_for_replica(blob)


def test_replica_value_decoder_propagates_memory_and_recursion_errors(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The replica must stop. If it continued, it would diverge from the other replicas."""
    for lack in (RecursionError, MemoryError):

        def fail(*args: Any, lack: type[Exception] = lack, **options: Any) -> Any:
            raise lack

        monkeypatch.setattr(msgpack, "unpackb", fail)
        with pytest.raises(lack):
            unpack_for_replica(b"\x91\x01")
