"""Typed reads accept what a JSON client can write. Typed writes do not, so older readers keep working."""

import enum
import itertools
import json
from collections.abc import Mapping
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pytest

from raftcoord.client.values.typed_values import TypedCodec
from raftcoord.console.texts import jsonable
from raftcoord.protocol.errors import WrongType
from raftcoord.protocol.values import pack_value, unpack_value

K = TypeVar("K")
NOON = datetime(2024, 5, 1, 12, tzinfo=UTC)


class Level(enum.IntEnum):
    LOW = 1


class Grade(enum.Enum):
    FIRST = "1"


@dataclass
class Tree(Generic[K]):
    counts: dict[K, int]
    parent: Tree[K] | None = None


@dataclass
class Slot:
    at: datetime


def read(kind: Any, stored: Any) -> Any:
    return TypedCodec(kind, "variable 'x'").unpack(pack_value(stored))


@pytest.mark.parametrize(
    ("kind", "stored", "value"),
    [
        (datetime, "2024-05-01T12:00:00.000Z", NOON),
        (datetime, "2024-05-01T13:00:00.000001999+01:00", NOON.replace(microsecond=2)),
        (timedelta, "PT90S", timedelta(seconds=90)),
        (UUID, str(UUID(int=7)), UUID(int=7)),
        (list[Decimal], ["19.90", 19.9, 20], [Decimal("19.90"), Decimal("19.9"), Decimal(20)]),
        (set[Decimal], {100}, {Decimal(100)}),
        (dict[int, str], {"-1": "2"}, {-1: "2"}),
        (dict[int | Literal["other"], int], {"1": 2, "other": 3}, {1: 2, "other": 3}),
        (dict[Grade, dict[Level, int]], {"1": {"1": 2}}, {Grade.FIRST: {Level.LOW: 2}}),
    ],
    ids=repr,
)
def test_json_form_is_readable_but_not_writable(kind: Any, stored: Any, value: Any) -> None:
    codec = TypedCodec(kind, "variable 'x'")
    assert read(kind, stored) == value
    assert codec.reads_as(pack_value(stored), codec.pack(value))  # for `compare_and_set`
    with pytest.raises(TypeError):
        codec.pack(stored)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (datetime, NOON.astimezone(ZoneInfo("Europe/Paris"))),
        (datetime, NOON.replace(tzinfo=None)),
        (tuple[date, time], (NOON.date(), NOON.time())),
        (set[UUID], {UUID(int=7)}),
        (dict[float, Decimal], {0.5: Decimal("1E+3")}),
        (Tree[int], Tree({1: 2}, Tree({3: 4}))),
    ],
    ids=repr,
)
def test_value_stays_readable_after_it_is_edited_as_json(kind: Any, value: Any) -> None:
    settings = make_dataclass("Settings", [("item", kind)])  # not importable, like a class in a script
    stored = unpack_value(TypedCodec(settings, "variable 'x'").pack(settings(value)))
    assert read(settings, json.loads(json.dumps(jsonable(stored)))) == settings(value)


@pytest.mark.parametrize(
    ("kind", "stored"),
    [
        (bytes, "word"),
        (dict[bytes, int], {"word": 1}),
        (dict[int, dict[bytes | None, int]], {1: {"word": 1}}),
        (datetime, "tomorrow"),
        (datetime, 1714564800),
        (timedelta, 90.0),
        (float, "NaN"),
        (int, "1"),
        (list[int], None),
        (dict[int, int], {"one": 1}),
    ],
    ids=repr,
)
def test_ambiguous_json_form_is_refused(kind: Any, stored: Any) -> None:
    with pytest.raises(WrongType):
        read(kind, stored)


def test_json_forms_change_no_value_that_is_readable_without_them() -> None:
    builtin = (bytes, datetime, date, time, timedelta, UUID, Decimal)
    kinds = [*builtin, int, float, bool, str, Level, Grade, Literal[1], Literal["1"], Literal["1.5", "NaN"]]
    keys = [1, 1.5, True, "1", "1.5", "NaN", "2024-05-01", str(UUID(int=7)), bytes(16)]
    values, compared = [*keys, NOON, Decimal(1), UUID(int=7)], 0
    for first, second in itertools.combinations_with_replacement(kinds, 2):
        samples = [(first | second, value) for value in values]
        samples += [(dict[first | second, int], {key: 0}) for key in keys]
        for kind, stored in samples:
            try:
                strict = msgspec.convert(stored, kind, builtin_types=builtin)
            except TypeError, msgspec.ValidationError:
                continue
            assert repr(read(kind, stored)) == repr(strict), kind
            compared += 1
    assert compared > 300


@pytest.mark.parametrize(("key", "expected"), [(Literal["1", 1], "{'1': 0}"), (int, "{1: 0}")], ids=repr)
def test_key_type_is_found_in_every_container(key: Any, expected: str) -> None:
    counts, stored = dict[key, int], {"1": 0}
    for kind, outer in [
        (Mapping[Annotated[key, msgspec.Meta(title="key")], int] | None, stored),
        (dict[int, list[tuple[counts, int]]], {2: [(stored, 3)]}),
        (Tree[key], {"counts": stored}),
        (TypedDict("Row", {"counts": counts}), {"counts": stored}),
        (NamedTuple("Row", [("counts", counts)]), [stored]),
        (msgspec.defstruct("Row", [("counts", counts)]), {"counts": stored}),
    ]:
        assert expected in repr(read(kind, outer)), kind


def test_enum_with_a_fallback_keeps_its_string_keys() -> None:
    class Region(enum.Enum):
        OTHER = "other"

        @classmethod
        def _missing_(cls, value: object) -> Region:
            return cls.OTHER

    assert read(dict[Region | int, int], {"1": 0}) == {Region.OTHER: 0}
    assert read(dict[Region, dict[int, int]], {"1": {"1": 0}}) == {Region.OTHER: {1: 0}}
    assert read(dict[enum.IntFlag("Mode", "READ"), int], {"1": 0}) == {1: 0}
    assert read(dict[enum.StrEnum("Rest", "OTHER") | int, int], {"1": 0}) == {1: 0}


def test_validator_runs_once_although_a_later_item_has_a_json_form() -> None:
    seen = []

    @dataclass
    class Checked(Slot):
        def __post_init__(self) -> None:
            seen.append(self.at)

    read(list[Checked], [{"at": NOON}, {"at": NOON.isoformat()}])
    assert seen == [NOON, NOON]


@pytest.mark.parametrize("key", [1, "1"], ids=repr)
def test_unknown_field_is_found_under_a_number_key(key: object) -> None:
    blob = pack_value({key: {"at": NOON, "room": 2}})
    codec = TypedCodec(dict[int, Slot], "x")
    assert codec.keep_unknown(blob, codec.pack({1: Slot(NOON)})) == pack_value({1: {"at": NOON, "room": 2}})
