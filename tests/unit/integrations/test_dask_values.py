"""Values that pass through Dask's objects cost no more than in the plain client, and are stored alike."""

import collections
import enum
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import pytest

from raftcoord.dask import names
from raftcoord.dask.names import TAG, decode, encode
from raftcoord.protocol.values import pack_value


class Color(enum.StrEnum):
    RED = "red"


class Pair(NamedTuple):
    first: Any
    second: Any


class Labelled(dict[str, int]):
    def __init__(self) -> None:
        super().__init__(a=1)
        self.label = "extra state"


@pytest.mark.parametrize("value", [dict.fromkeys(range(9)), [{"a": (1, {2})}], collections.Counter("aab")])
def test_supported_dask_value_is_walked_once(value: Any) -> None:
    with mock.patch.object(names, "plain", side_effect=AssertionError):
        assert encode(value) == pack_value(value)


@pytest.mark.parametrize(
    ("part", "stored"),
    [
        (Color.RED, "red"),
        (Pair(np.int64(1), [np.bool_(True)]), (1, [True])),
        (collections.OrderedDict(b=np.float32(1.5), a=2), {"b": 1.5, "a": 2}),
        (Labelled(), {"a": 1}),
        ({np.int8(1): np.str_("a"), Color.RED: np.float64(2.5)}, {1: "a", "red": 2.5}),
        ({np.uint8(2), 1}, {1, 2}),
        ([bytearray(b"a"), memoryview(b"b"), np.bytes_(b"")], [b"a", b"b", b""]),
        ((), ()),
    ],
)
def test_dask_value_is_stored_as_its_base_types(part: Any, stored: Any) -> None:
    assert encode(part) == pack_value(stored)
    assert encode([1, {"key": part}]) == pack_value([1, {"key": stored}])


@pytest.mark.parametrize("tag", [TAG, enum.StrEnum("Tags", {"TAG": TAG}).TAG])
def test_subclass_that_looks_like_a_dask_record_round_trips(tag: str) -> None:
    lookalike = collections.namedtuple("Lookalike", "tag kind key holder")(tag, "future", "key", "holder")
    assert decode(encode(lookalike)) == (TAG, "future", "key", "holder")


@pytest.mark.parametrize(
    "part", [object(), np.arange(3), np.datetime64("2020-01-01")], ids=lambda part: type(part).__name__
)
def test_unsupported_part_of_dask_value_is_rejected(part: Any) -> None:
    with pytest.raises(TypeError, match="cannot store"):
        encode((part, np.int64(1)))
