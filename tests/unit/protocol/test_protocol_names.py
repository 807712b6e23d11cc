"""Object names as keys, and their key prefixes."""

from __future__ import annotations

import random
from typing import Any

import pytest

from raftcoord.protocol.errors import ValueTooLarge
from raftcoord.protocol.prefixes import prefix_key, prefix_keys_of
from raftcoord.protocol.values import NAME_BYTES_MAX, Name, pack_name


def test_names_of_different_types_never_share_a_key() -> None:
    ones = [1, "1", b"1", (1,), ("1",), (b"1",), ((1,),), (1, 1)]
    names: list[Name] = [*ones, ("a", "b"), "ab", ("ab",), b"ab"]
    assert len({pack_name(name) for name in names}) == len(names)


@pytest.mark.parametrize("name", [None, True, 1.0, [1], {}, ("a", None), (1, [2]), (True,)])
def test_a_name_of_another_type_is_refused(name: Any) -> None:
    with pytest.raises(TypeError, match="a name must be a str, int, bytes or tuple, not "):
        pack_name(name)


@pytest.mark.parametrize("name", ["", b"", (), ("a", "")])
def test_an_empty_name_is_refused(name: Any) -> None:
    with pytest.raises(ValueError, match="a name must not be empty"):
        pack_name(name)


def test_names_that_are_too_long_too_deep_or_out_of_range_are_refused() -> None:
    assert len(pack_name("x" * (NAME_BYTES_MAX - 3))) == NAME_BYTES_MAX
    with pytest.raises(ValueTooLarge, match=f"name of {NAME_BYTES_MAX + 1} bytes exceeds the limit"):
        pack_name("x" * (NAME_BYTES_MAX - 2))
    with pytest.raises(ValueError, match="nested deeper than 8 levels"):
        pack_name(((((((((((1,),),),),),),),),),))
    with pytest.raises(ValueError, match="64 bits"):
        pack_name(2**64)
    with pytest.raises(ValueError, match="not valid Unicode"):
        pack_name("\ud800")


@pytest.mark.parametrize("length", [1, 5, 10, 13, 25, 29, 32, 200, 253, 400])
def test_a_name_is_in_its_folders(length: int) -> None:
    text = "a/é/" + "x" * length
    assert list(prefix_keys_of(pack_name(text))) == [prefix_key(None, "a/"), prefix_key(None, "a/é/")]
    for namespace in ("n", "n" * 40):
        packed = pack_name(namespace)
        folders = list(prefix_keys_of(pack_name((namespace, text))))
        assert folders == [prefix_key(packed, "a/"), prefix_key(packed, "a/é/")]


@pytest.mark.parametrize("name", ["a", 7, b"a/1", ("n", 7), ("a/", "b", "c"), ("n", ("a/1", 2))])
def test_other_names_are_in_none(name: Any) -> None:
    assert list(prefix_keys_of(pack_name(name))) == []


def test_garbage_in_place_of_a_name_does_no_harm() -> None:
    rng = random.Random(1)
    for _ in range(20_000):
        first = rng.choice((0xC7, 0xC8, 0xD4, 0xD5, 0xD9, 0xDA, 0xA5, 0x92, 0))
        list(prefix_keys_of(bytes((first,)) + rng.randbytes(rng.randrange(8))))
