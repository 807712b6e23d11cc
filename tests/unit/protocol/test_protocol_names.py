"""Object names as keys, and their key prefixes."""

import random
from typing import Any

import pytest

from raftcoord.protocol.errors import ValueTooLarge
from raftcoord.protocol.prefixes import prefix_key, prefix_keys_of
from raftcoord.protocol.values import NAME_BYTES_MAX, Name, pack_name


def test_names_of_different_types_pack_to_distinct_keys() -> None:
    ones = [1, "1", b"1", (1,), ("1",), (b"1",), ((1,),), (1, 1)]
    names: list[Name] = [*ones, ("a", "b"), "ab", ("ab",), b"ab"]
    assert len({pack_name(name) for name in names}) == len(names)


@pytest.mark.parametrize("name", [None, True, 1.0, [1], {}, ("a", None), (1, [2]), (True,)])
def test_pack_name_rejects_unsupported_type(name: Any) -> None:
    with pytest.raises(TypeError, match="a name must be a str, int, bytes or tuple, not "):
        pack_name(name)


@pytest.mark.parametrize("name", ["", b"", (), ("a", "")])
def test_pack_name_rejects_empty_name(name: Any) -> None:
    with pytest.raises(ValueError, match="a name must not be empty"):
        pack_name(name)


def test_pack_name_rejects_too_long_too_deep_or_out_of_range_name() -> None:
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
def test_name_with_slashes_yields_key_for_each_prefix(length: int) -> None:
    text = "a/é/" + "x" * length
    assert list(prefix_keys_of(pack_name(text))) == [prefix_key(None, "a/"), prefix_key(None, "a/é/")]
    for namespace in ("n", "n" * 40):
        packed = pack_name(namespace)
        prefixes = list(prefix_keys_of(pack_name((namespace, text))))
        assert prefixes == [prefix_key(packed, "a/"), prefix_key(packed, "a/é/")]


@pytest.mark.parametrize("name", ["a", 7, b"a/1", ("n", 7), ("a/", "b", "c"), ("n", ("a/1", 2))])
def test_non_path_name_yields_no_prefix_keys(name: Any) -> None:
    assert list(prefix_keys_of(pack_name(name))) == []


def test_prefix_key_extraction_never_raises_on_garbage() -> None:
    rng = random.Random(1)
    for _ in range(20_000):
        first = rng.choice((0xC7, 0xC8, 0xD4, 0xD5, 0xD9, 0xDA, 0xA5, 0x92, 0))
        list(prefix_keys_of(bytes((first,)) + rng.randbytes(rng.randrange(8))))
