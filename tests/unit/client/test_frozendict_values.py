"""A `frozendict` is stored as a dict."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, TypedDict

import pytest

from raftcoord.client.values.typed_values import TypedCodec
from raftcoord.objects.queue.handles.headers import pack_headers
from raftcoord.protocol.values import pack_value, unpack_value


class Subclass(frozendict):
    __slots__ = ()


class Named(TypedDict):
    name: str


@dataclass(frozen=True)
class Job:
    id: int


@dataclass(frozen=True)
class Plan:
    jobs: frozendict[str, Job]


def codec(kind: Any) -> TypedCodec:
    return TypedCodec(kind, "variable 'v'")


@pytest.mark.parametrize("kind", [frozendict, Subclass])
def test_frozendict_has_the_blob_of_a_dict(kind: Any) -> None:
    assert pack_value(kind(a=[(kind({1: 2}),)])) == pack_value({"a": [({1: 2},)]})
    assert pack_headers(kind(a="b"), None) == pack_headers({"a": "b"}, None)


@pytest.mark.parametrize(
    "value", [{frozendict()}, frozenset({(1, (frozendict(),))}), {frozenset({Subclass()})}, {frozendict(): 1}]
)
def test_frozendict_is_refused_where_a_dict_could_not_be_read_back(value: Any) -> None:
    with pytest.raises(TypeError, match="cannot store"):
        pack_value(value)


@pytest.mark.parametrize(
    ("kind", "value", "read_as"),
    [
        (frozendict[str, Job], frozendict(a=Job(1)), frozendict),
        (frozendict[str, int], Subclass(a=1), frozendict),
        (Plan, Plan(frozendict(a=Job(1))), Plan),
        (dict[str, Job], frozendict(a=Job(1)), dict),
        (Mapping[str, Any], frozendict(a=frozendict(b=1)), dict),
        (Named, frozendict(name="a"), dict),
    ],
)
def test_typed_frozendict_is_read_as_the_declared_type(kind: Any, value: Any, read_as: type) -> None:
    read = codec(kind).unpack(codec(kind).pack(value))
    assert (read, type(read)) == (value, read_as)


def test_typed_frozendict_checks_its_values() -> None:
    with pytest.raises(TypeError, match="would be read back"):
        codec(frozendict[str, tuple[int]]).pack(frozendict(a=[1]))


def test_update_of_a_frozendict_keeps_unknown_fields_but_not_removed_keys() -> None:
    jobs = codec(frozendict[str, Job])
    stored = pack_value({"a": {"id": 1, "new": True}, "b": {"id": 2}})
    written = jobs.keep_unknown(stored, jobs.pack(frozendict(a=Job(3))))
    assert unpack_value(written) == {"a": {"id": 3, "new": True}}


def test_ambiguous_frozendict_keys_are_not_parsed() -> None:
    assert codec(frozendict[int | str, int]).unpack(pack_value({"1": 1})) == {"1": 1}


def test_dask_objects_convert_the_contents_of_a_frozendict() -> None:
    names = pytest.importorskip("raftcoord.dask.names")
    assert unpack_value(pack_value(names.plain(frozendict(a=bytearray(b"x"))))) == {"a": b"x"}
