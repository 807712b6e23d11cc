"""User values as bytes, and names as keys.

A value crosses the wire, the log and the snapshot as one opaque blob that the client packed; replicas
look inside only where an operation says so (`add`, `compare_and_set` by value).

If a value holds a type that is newer than version 1, its blob begins with a mark and the version that the
cluster needs. So the leader can refuse it without looking inside.

Invariants:
  1. A packed value unpacks equal and of the same type; one of a subclass as what it is a kind of
     (`value_subclasses.py`). If it could not, packing raises `TypeError` before anything is sent.
  2. Unpacking never runs code, takes no more of the stack for a deeper value, and never puts more than
     `_HASH_COLLISIONS_MAX` values with the same hash into a set or dict, whoever made the blob.
  3. Two names of different types never share a key.
  4. Sets with the same elements have one blob, whatever the order in which they iterate.
  5. Replicas of all releases see the same in a blob (`unpack_for_replica`).
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Callable, Collection
from typing import Any, Final, TypeAlias

import msgpack
import msgspec

from raftcoord.protocol.errors import BadRequest, UnsupportedVersion, ValueTooLarge, WrongType
from raftcoord.protocol.extensions import UnknownZone, extension_for, extension_for_code
from raftcoord.protocol.value_hints import unsupported_type_message
from raftcoord.protocol.value_subclasses import to_base_type
from raftcoord.protocol.versions import THIS_RELEASE

Name: TypeAlias = str | int | bytes | tuple[Any, ...]

VALUE_BYTES_MAX: Final = 1024 * 1024
NAME_BYTES_MAX: Final = 512
DEPTH_MAX: Final = 64
VERSION_MARKER: Final = 0xC1  # the mark of values with newer types; no msgpack begins with this byte

TUPLE, _SET, _FROZENSET = 1, 4, 5
_CODES: Final[dict[type, int]] = {tuple: TUPLE, set: _SET, frozenset: _FROZENSET}
_CONTAINERS: Final = frozenset({list, dict, *_CODES})
_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})  # these are the keys of dicts, too
_encode_scalar: Final = (
    msgspec.msgpack.Encoder().encode
)  # the same bytes as msgpack, in a quarter of the time
_SORTABLE: Final = ({str}, {int}, {bytes})
_HASH_COLLISIONS_MAX: Final = 100
_SMALL_BYTES: Final = 1000  # fewer than 100 extensions with the same hash fit in
_BAD_KEY: Final = "a dict key is of a type that cannot be stored"
_BAD_TYPE: Final = "of a type that cannot be stored"
UNPACK_ERRORS: Final = (  # what decoding raises for bytes that no client packs
    *(ValueError, TypeError, LookupError, ArithmeticError, AttributeError),
    msgpack.UnpackException,
)


def _packable(value: Any, depth: int, versions: list[int]) -> Any:
    """Return `value` in the form that msgpack packs. Raises TypeError or ValueError.

    Args:
        versions: gets the versions that newer types in the value need.
    """
    kind = type(value)
    if kind in _SCALARS:
        return value
    if kind not in _CONTAINERS:
        extension = extension_for(value)
        if extension is None:
            plain = to_base_type(value)
            if plain is value:
                raise TypeError(unsupported_type_message(value, _is_storable))
            return _packable(plain, depth, versions)
        if extension.since > 1:
            versions.append(extension.since)
        return msgpack.ExtType(extension.code, msgpack.packb(extension.parts(value)))
    if depth >= DEPTH_MAX:
        raise ValueError(f"value is nested deeper than {DEPTH_MAX} levels")
    if kind is dict:
        value = _with_plain_keys(value)
        return {
            key: item if type(item) in _SCALARS else _packable(item, depth + 1, versions)
            for key, item in value.items()
        }
    items = [item if type(item) in _SCALARS else _packable(item, depth + 1, versions) for item in value]
    if kind is list:
        return items
    if kind is not tuple:
        _reject_hash_collisions(value)
        if not _SCALARS.issuperset(map(type, value)) and len(set(items)) < len(items):
            raise ValueError("elements of the set are equal once they are stored as what they are a kind of")
        items.sort(key=None if set(map(type, items)) in _SORTABLE else msgpack.packb)
    return msgpack.ExtType(_CODES[kind], msgpack.packb(items))


def _is_storable(value: Any) -> bool:
    """Whether a value, of which an error is to tell, can be stored."""
    try:
        pack_value(value)
    except (TypeError, ValueError):
        return False
    return True


def _with_plain_keys(value: dict[Any, Any]) -> dict[Any, Any]:
    """Return a dict whose keys can be stored. Raises TypeError or ValueError."""
    if _SCALARS.issuperset(map(type, value)):
        return value
    plain = {to_base_type(key, is_key=True): item for key, item in value.items()}
    if len(plain) < len(value):
        raise ValueError("keys of the dict are equal once they are stored as what they are a kind of")
    for key in plain:
        if type(key) not in _SCALARS:
            raise TypeError(
                f"cannot store a dict key of type {type(key).__qualname__}: "
                "use str, int, float, bytes, bool or None, or a list of pairs"
            )
    return plain


def _reject_hash_collisions(items: Collection[Any]) -> None:
    """Raise ValueError if Python would need minutes to make a set of these.

    The hashes of texts depend on a secret of the process, those of tuples and UUIDs do not: a megabyte has
    room for 50,000 with the same one. Only clients come here: what replicas do must not depend on hashes.
    """
    if len(items) > _HASH_COLLISIONS_MAX and set(map(type, items)) not in _SORTABLE:
        _, count = Counter(map(hash, items)).most_common(1)[0]
        if count > _HASH_COLLISIONS_MAX:
            raise ValueError(f"more than {_HASH_COLLISIONS_MAX} elements of a set have the same hash")


def _decode(data: bytes) -> Any:
    """Decode a blob, but not the extensions in it: each becomes a tuple of its code and its data.

    A hook that decoded them would run inside of the decoder, and each level would take some 50 KB of the C
    stack. How many levels fit differs from one platform to the next, and replicas must not differ.
    """
    # Only in a small blob, a dict may still have keys that cannot be stored.
    pairs_hook = None if len(data) <= _SMALL_BYTES else _checked_dict
    return msgpack.unpackb(
        data, strict_map_key=False, ext_hook=_defer_extension, object_pairs_hook=pairs_hook
    )


def _defer_extension(code: int, data: bytes) -> tuple[int, bytes]:
    return code, data


def _checked_dict(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    """Return a dict. Its keys are checked before they are hashed: see `_reject_hash_collisions`."""
    for key, _ in pairs:
        if type(key) not in _SCALARS:
            raise ValueError(_BAD_KEY)
    return dict(pairs)


def _decode_nested(value: Any, for_replica: bool) -> Any:
    """Return what `_decode` returned, with all extensions in it decoded, level by level.

    Raises one of `UNPACK_ERRORS` if it is too deep, or has a type that cannot be stored.
    """
    if type(value) is msgpack.Timestamp:
        raise ValueError(_BAD_TYPE)
    root = [value]
    pending: list[tuple[Any, Any, int]] = []  # lists that become tuples or sets: container, place, code
    level = _decode_extensions([root], pending, for_replica) if type(value) is tuple else [value]
    for _ in range(DEPTH_MAX):
        children: list[Any] = []
        for container in level:
            if type(container) is dict:
                if not _SCALARS.issuperset(map(type, container)):
                    raise ValueError(_BAD_KEY)
                children += container.values()
            else:
                children += container
        kinds = set(map(type, children))
        if kinds <= _SCALARS:
            break
        if msgpack.Timestamp in kinds:
            raise ValueError(_BAD_TYPE)
        if tuple in kinds:
            level = _decode_extensions(level, pending, for_replica)
        else:
            level = [child for child in children if type(child) in _CONTAINERS]
    else:
        if level:
            raise ValueError(f"nested deeper than {DEPTH_MAX} levels")
    for container, slot, code in reversed(pending):  # the innermost ones first
        container[slot] = _CONTAINER_BY_CODE[code](container[slot])
    return root[0]


def _decode_extensions(level: list[Any], pending: list[tuple[Any, Any, int]], for_replica: bool) -> list[Any]:
    """Decode the extensions in these containers; return the containers of the next level."""
    inner = []
    for container in level:
        for slot, item in container.items() if type(container) is dict else enumerate(container):
            if type(item) is tuple:
                code, data = item
                if code == TUPLE or (code in _CONTAINER_BY_CODE and not for_replica):
                    container[slot] = parts = _decode_list(code, data)
                    pending.append((container, slot, code))
                    inner.append(parts)
                else:
                    container[slot] = decode_scalar_extension(code, data, for_replica)
            elif type(item) in _CONTAINERS:
                inner.append(item)
    return inner


def _decode_list(code: int, data: bytes) -> list[Any]:
    parts = _decode(data)
    if type(parts) is not list:
        raise ValueError(f"extension type {code} does not hold a list")
    return parts


def decode_scalar_extension(code: int, data: bytes, for_replica: bool) -> Any:
    """Return the value of an extension that holds no others, or that stays packed for replicas."""
    extension = extension_for_code(code)
    if for_replica and (extension is None or extension.since > 1):
        return msgpack.ExtType(code, data)
    if extension is None:
        raise ValueError(f"unknown extension type {code}")
    parts = _decode_list(code, data)
    value = extension.value(*parts)
    if extension.parts(value) != parts:
        raise ValueError(f"{value!r:.100} has another form")
    return value


def _set_of(kind: type[Any], items: list[Any]) -> Any:
    _reject_hash_collisions(items)
    elements = kind(items)
    if len(elements) != len(items):
        raise ValueError("a set has an element twice")
    return elements


_CONTAINER_BY_CODE: Final[dict[int, Callable[[list[Any]], Any]]] = {
    TUPLE: tuple,
    _SET: functools.partial(_set_of, set),
    _FROZENSET: functools.partial(_set_of, frozenset),
}


def pack_value(value: Any, bytes_max: int = VALUE_BYTES_MAX) -> bytes:
    """Return a user value as a blob.

    Raises:
        TypeError: the value, or something inside it, is of a type that cannot be stored.
        ValueError: an int does not fit into 64 bits, or the nesting is too deep.
        ValueTooLarge: the blob is over `bytes_max`.
    """
    versions: list[int] = []
    try:
        blob: bytes
        if type(value) in _SCALARS:
            blob = _encode_scalar(value)
        else:
            blob = msgpack.packb(_packable(value, 0, versions))
    except UnicodeEncodeError as error:
        raise ValueError(f"cannot store a str that is not valid Unicode: {error.reason}") from None
    except OverflowError:
        raise ValueError("an int must fit into 64 bits: store a larger one as text") from None
    if versions:
        blob = bytes((VERSION_MARKER, max(versions))) + blob
    if len(blob) > bytes_max:
        raise ValueTooLarge(f"value of {len(blob)} bytes is over the limit of {bytes_max}")
    return blob


def unpack_value(blob: bytes) -> Any:
    """Return the user value in a blob.

    Raises:
        BadRequest: the blob is damaged or nested too deep.
        UnsupportedVersion: it has a type that this release does not know.
        WrongType: it has a time zone that this machine does not know; its `value` is the blob.
    """
    try:
        value = _decode(blob[2:] if blob[0] == VERSION_MARKER else blob)
        return value if type(value) in _SCALARS else _decode_nested(value, for_replica=False)
    except UnknownZone as unknown:
        wrong_type = WrongType(
            f"the value has the time zone {str(unknown)!r:.100}, which this machine does not know: install "
            "the time zones, for example with `pip install tzdata`"
        )
        wrong_type.value = blob
        raise wrong_type from None
    except (*UNPACK_ERRORS, RecursionError) as error:  # the program's own stack may be almost full
        if version_of(blob) > THIS_RELEASE.max_version:
            raise UnsupportedVersion(
                f"the value has a type that raftcoord {THIS_RELEASE.name} does not know: install a newer "
                "release in this program's environment"
            ) from None
        raise BadRequest(f"damaged value: {type(error).__name__}: {error}") from None


def unpack_for_replica(blob: bytes) -> Any:
    """Return the value in a blob, for the few operations that look inside.

    Sets, and all types that are newer than version 1, stay packed: as `msgpack.ExtType`. So replicas of all
    releases see the same, and hash nothing but the keys of dicts.

    Raises:
        BadRequest: the blob is damaged or nested too deep. If the replica lacks memory, or room on its stack,
            that is another error, which stops it: the other replicas can read the value.
    """
    try:
        value = _decode(blob[2:] if blob[0] == VERSION_MARKER else blob)
        return value if type(value) in _SCALARS else _decode_nested(value, for_replica=True)
    except UNPACK_ERRORS as error:
        raise BadRequest(f"damaged value: {type(error).__name__}: {error}") from None


def version_of(blob: bytes) -> int:
    """Return the version that the cluster needs before it can store this blob."""
    return blob[1] if len(blob) > 1 and blob[0] == VERSION_MARKER else 1


def pack_name(name: Name) -> bytes:
    """Return the key of a name: a str, an int, bytes, or a tuple of these.

    Raises:
        TypeError: the name is of another type.
        ValueError: the name is empty.
        ValueTooLarge: the key is over `NAME_BYTES_MAX` bytes.
    """
    key = pack_value(_checked_name(name, 0))
    if len(key) > NAME_BYTES_MAX:
        raise ValueTooLarge(f"name of {len(key)} bytes is over the limit of {NAME_BYTES_MAX}")
    return key


def _checked_name(name: Any, depth: int) -> Any:
    """Return a name in plain types: that of a `StrEnum` is a `str`. Raises TypeError or ValueError."""
    if type(name) is not tuple:
        name = to_base_type(name, is_key=True)
    if type(name) not in (str, int, bytes, tuple):
        plain = "tuple" if type(name) is list else "str"
        raise TypeError(
            f"a name is a str, int, bytes or tuple, not {type(name).__qualname__}: write {plain}(name)"
        )
    if type(name) is not int and len(name) == 0:
        raise ValueError("a name must not be empty")
    if type(name) is not tuple:
        return name
    if depth >= 8:
        raise ValueError("a name is nested too deep")
    return tuple(_checked_name(part, depth + 1) for part in name)
