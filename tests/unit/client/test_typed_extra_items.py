"""A typed read keeps the keys that a `TypedDict` declares with `extra_items`, wherever the type nests it."""

import datetime
from dataclasses import dataclass, field
from typing import Annotated, Any, NamedTuple, Never, ReadOnly, TypedDict

import cloudpickle
import msgspec
import pytest
import typing_extensions

from raftcoord import WrongType
from raftcoord.client.values.typed_values import TypedCodec
from raftcoord.protocol.values import pack_value, unpack_value


class Labels(TypedDict, extra_items=str):
    name: str


class HostLabels(Labels):
    host: str


class Backported(typing_extensions.TypedDict, extra_items=ReadOnly[str]):
    name: str


class BackportedChild(Backported):
    host: str


class Tree(TypedDict, extra_items=list["Tree"]):
    name: str


class Page[T](TypedDict, extra_items=list[T]):
    name: str


class DatePage(Page[datetime.date]):
    pass


class Outer(TypedDict, total=False):
    labels: Labels


@dataclass
class Host:
    labels: Labels
    spare: Labels = field(default_factory=lambda: Labels(name="spare"))


class Hosts(TypedDict, extra_items=Host):
    pass


class Pair(NamedTuple):
    number: int
    labels: Labels


class Renamed(msgspec.Struct, tag=True, rename="upper"):
    labels: Labels


class Other(msgspec.Struct, tag=True, rename="upper"):
    labels: int


class Row(msgspec.Struct, tag=True, array_like=True):
    labels: Labels


class Closed(TypedDict, closed=True):
    name: str


class NoMore(TypedDict, extra_items=Never):
    name: str


class ClosedChild(Backported, closed=True):
    pass


@dataclass
class Sorted:
    hosts: list[Labels]

    def __post_init__(self) -> None:
        self.hosts.reverse()


@dataclass(eq=False)
class Hashable:
    labels: Labels


Unresolved = TypedDict("Unresolved", {}, extra_items="Missing")  # noqa: F821, UP013
type Alias = list[Labels]

LABELS: Any = {"name": "web", "host": "node-1", "zone": "west"}
DAY = datetime.date(2026, 1, 1)


def codec(kind: Any) -> TypedCodec:
    return TypedCodec(kind, "variable 'v'")


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        *((kind, LABELS) for kind in (Labels, HostLabels, Backported, BackportedChild, Labels | None)),
        (Annotated[Labels, msgspec.Meta(title="labels")], LABELS),
        (Labels | list[Labels] | None, None),
        (Labels | list[Labels], [LABELS]),
        (Alias, [LABELS, {"name": "db"}]),
        (tuple[int, Labels], (1, LABELS)),
        (tuple[Labels, ...], (LABELS,)),
        (dict[int, Labels], {1: LABELS}),
        (frozendict[str, Labels], frozendict(a=LABELS)),
        (Outer, {"labels": LABELS}),
        (Outer, {}),
        (Host, Host(LABELS)),
        (Hosts, {"a": Host(LABELS)}),
        (Pair, Pair(1, LABELS)),
        (Renamed | Other, Renamed(LABELS)),
        (Renamed | Other, Other(1)),
        (Row | Labels, Row(LABELS)),
        (Tree, {"name": "a", "left": [{"name": "b", "right": [{"name": "c"}]}]}),
        (Page[Host], {"name": "a", "hosts": [Host(LABELS)]}),
    ],
)
def test_extra_items_round_trip(kind: Any, value: Any) -> None:
    assert codec(kind).unpack(codec(kind).pack(value)) == value


def test_extra_items_are_converted_and_validated() -> None:
    stored = pack_value({"name": "a", "days": ["2026-01-01"]})
    assert codec(DatePage).unpack(stored) == {"name": "a", "days": [DAY]}
    with pytest.raises(WrongType, match="extra_items of Labels: Expected `str`"):
        codec(Labels).unpack(stored)
    with pytest.raises(TypeError, match="extra_items of DatePage: Expected `date`"):
        codec(DatePage).pack({"name": "a", "days": ["2026-01-01"]})


def test_update_can_remove_an_extra_item() -> None:
    written = codec(Labels).keep_unknown(pack_value(LABELS), pack_value({"name": "web"}))
    assert unpack_value(written) == {"name": "web"}


@pytest.mark.parametrize("kind", [Closed, NoMore, ClosedChild])
def test_closed_typed_dict_has_no_extra_items(kind: Any) -> None:
    assert codec(kind).unpack(pack_value(LABELS)) == {"name": "web"}
    with pytest.raises(TypeError, match="would be read back"):
        codec(kind).pack(LABELS)


@pytest.mark.parametrize("kind", [Sorted, list[Sorted], set[Hashable], Unresolved])
def test_type_is_refused_if_its_extra_items_cannot_be_kept(kind: Any) -> None:
    with pytest.raises(TypeError, match=r"is not supported: .*extra_items"):
        codec(kind)


def test_local_class_in_extra_items_stays_picklable() -> None:
    @dataclass
    class Local:
        number: int

    class Locals(TypedDict, extra_items=Local):
        pass

    assert codec(Locals).unpack(pack_value({"a": {"number": 1}})) == {"a": Local(1)}
    assert b"number" in cloudpickle.dumps(Local)
