"""Values of a type that the user names: `Variable("limit", type=int)`, `Queue("jobs", type=Job)`.

Dataclasses, enums, named tuples and `msgspec.Struct` are stored as dicts, lists and plain values, so programs
that name no type can read them.

Invariants:
  1. A value comes back equal and of the same type, or of the named one of which it is a kind. If it could
     not, it is refused before anything is sent.
  2. What is read has the named type, or `WrongType` is raised.
  3. An object without a type does exactly what `pack_value` and `unpack_value` do.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import decimal
import enum
import uuid
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final, NamedTuple, get_args, get_type_hints

import msgspec

from raftcoord.protocol.errors import RaftcoordError, WrongType
from raftcoord.protocol.value_subclasses import to_base_type
from raftcoord.protocol.values import pack_value, unpack_value

if TYPE_CHECKING:  # Python 3.13 has defaults of type variables; type checkers know them in all versions
    from typing_extensions import TypeVar

    T = TypeVar("T", default=Any)
else:
    from typing import TypeVar

    T = TypeVar("T")

D = TypeVar("D")  # a default

_STORABLE: Final = (  # besides what JSON has
    *(bytes, datetime.datetime, datetime.date, datetime.time, datetime.timedelta),
    *(uuid.UUID, decimal.Decimal),
)
_PLAIN: Final = frozenset({type(None), bool, int, float, str, *_STORABLE})


def converters(kind: Any, what: str) -> tuple[Callable[[Any], bytes], Callable[[bytes], Any]]:
    """Return how to pack and how to unpack the values of an object.

    Args:
        kind: the type that the user named; None for none.
        what: the object, for errors.

    Raises:
        TypeError: values of this type cannot be read.
    """
    if kind is None:
        return pack_value, unpack_value
    codec = _TypedCodec(kind, what)
    return codec.pack, codec.unpack


class Stored(NamedTuple):
    """A value as it is stored. Whoever has it converts it."""

    blob: bytes


def unpack_item(unpack: Callable[[bytes], T], blob: bytes) -> T:
    """Return an item that has left its queue. If it cannot be read, `WrongType.value` has it."""
    try:
        return unpack_all(unpack, [blob])[0]
    except WrongType as error:
        error.value = error.value[0]
        raise


def unpack_all(unpack: Callable[[bytes], T], blobs: Iterable[bytes]) -> list[T]:
    """Return items that have left their queue. If one cannot be read, `WrongType.value` has them all."""
    blobs = list(blobs)
    try:
        return [unpack(blob) for blob in blobs]
    except RaftcoordError as error:
        wrong_type = error if isinstance(error, WrongType) else WrongType(str(error))
        wrong_type.value = [plain_or_packed(blob) for blob in blobs]
        raise wrong_type from error.__cause__


def plain_or_packed(blob: bytes) -> Any:
    """Return the value in a blob; the blob itself if this release does not know its type."""
    try:
        return unpack_value(blob)
    except RaftcoordError:
        return blob


class _TypedCodec:
    """How values of one type are stored."""

    def __init__(self, kind: Any, what: str) -> None:
        self._kind = kind
        self._what = what
        try:
            self._convert(None)
        except msgspec.ValidationError:
            pass  # None is not of this type
        except TypeError as error:
            raise TypeError(f"{what}: cannot read values of type={_type_name(kind)}: {error}") from None

    def _convert(self, plain: Any) -> Any:
        return msgspec.convert(plain, self._kind, builtin_types=_STORABLE)

    def pack(self, value: Any) -> bytes:
        """Return a value as a blob. Raises TypeError, besides what `pack_value` does."""
        try:
            plain = _to_plain(value)
        except RecursionError:
            raise ValueError("value is nested too deep") from None
        blob = pack_value(plain)
        try:
            decoded = self._convert(plain)
        except msgspec.ValidationError as error:
            raise self._mismatch_error(value, str(error)) from None
        if not _is_same(value, decoded):
            raise self._mismatch_error(value, f"{value!r:.200} would come back as {decoded!r:.200}")
        return blob

    def _mismatch_error(self, value: Any, reason: str) -> TypeError:
        """Return the error for a value that does not fit. Two classes of one name would look alike there."""
        named = {item.__qualname__: item for item in _classes_named_by(self._kind)}
        for given in _classes_in(value):
            other = named.get(given.__qualname__, given)
            if given is other:
                continue
            reason = f"the value has a {_full_name(given)}, not a {_full_name(other)}"
            if _full_name(given) == _full_name(other):
                reason = (
                    f"the value has another class {_type_name(given)}. The code that defines it ran again, as a "
                    f"cell of a notebook does: create the {self._what.split()[0]} again, too"
                )
        return TypeError(f"{self._what} has type={_type_name(self._kind)}: {reason}")

    def unpack(self, blob: bytes) -> Any:
        """Return the value in a blob. Raises WrongType, besides what `unpack_value` does."""
        plain = unpack_value(blob)
        try:
            return self._convert(plain)
        except Exception as error:  # also of the user's own `__post_init__`
            text = f"{self._what} has type={_type_name(self._kind)}, and holds {plain!r:.200}: {error}"
            wrong_type = WrongType(text)
            wrong_type.value = plain
            raise wrong_type from None


def _type_name(kind: Any) -> str:
    if isinstance(kind, str):
        return repr(kind)
    return kind.__qualname__ if type(kind) in (type, enum.EnumMeta) else str(kind)


def _full_name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _classes_in(value: Any) -> set[type]:
    """Return the classes of a value and of all that it contains."""
    classes, pending = set(), [value]
    while pending:
        item = pending.pop()
        classes.add(type(item))
        fields = _fields_by_name(item) or (item if isinstance(item, dict) else None)
        if fields is not None:
            pending += [*fields, *fields.values()]
        elif isinstance(item, list | tuple | set | frozenset):
            pending += item
    return classes


def _classes_named_by(kind: Any) -> set[type]:
    """Return the classes in a type, such as `Job` in `list[Job]`, and those of their members."""
    classes, pending = set(), [kind]
    while pending:
        item = pending.pop()
        pending += get_args(item)
        if isinstance(item, type) and item not in classes:
            classes.add(item)
            with contextlib.suppress(Exception):  # names that cannot be resolved
                pending += get_type_hints(item).values()
    return classes


def _fields_by_name(value: Any) -> dict[str, Any] | None:
    """Return the fields of a dataclass or Struct by their names in the store; None for others."""
    if isinstance(value, msgspec.Struct):
        names = zip(value.__struct_encode_fields__, value.__struct_fields__, strict=True)
        return {stored: getattr(value, name) for stored, name in names}
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    return None


def _to_plain(value: Any) -> Any:
    """Return a value in terms of what can be stored; what it does not know stays as it is."""
    kind = type(value)
    if kind in _PLAIN:
        return value
    if isinstance(value, enum.Enum):
        return value.value
    if kind is dict:
        return {_to_plain(key): _to_plain(item) for key, item in value.items()}
    if kind in (list, set, frozenset):
        return kind(map(_to_plain, value))
    if kind is tuple or hasattr(kind, "_fields"):
        return tuple(map(_to_plain, value))
    fields = _fields_by_name(value)
    if fields is None:
        plain = to_base_type(value)
        return value if plain is value else _to_plain(plain)
    plain = {name: _to_plain(item) for name, item in fields.items()}
    if isinstance(value, msgspec.Struct):
        config = value.__struct_config__
        if config.tag is not None:
            plain = {config.tag_field or "type": config.tag, **plain}
        if config.array_like:
            return list(plain.values())
    return plain


def _is_same(value: Any, decoded: Any) -> bool:
    """Whether a value came back equal and of the same type, all the way down."""
    kind = type(value)
    if kind is not type(decoded):
        plain = to_base_type(value)
        if plain is not value:  # such as a `StrEnum` where a str is expected
            return _is_same(plain, decoded)
        return kind is int and type(decoded) is float and value == decoded  # an int where a float is expected
    if kind is dict:
        return value.keys() == decoded.keys() and all(_is_same(value[key], decoded[key]) for key in value)
    if isinstance(value, list | tuple):
        return len(value) == len(decoded) and all(map(_is_same, value, decoded))
    fields = _fields_by_name(value)
    if fields is not None:
        return _is_same(fields, _fields_by_name(decoded))
    return bool(value == decoded or value != value)  # NaN
