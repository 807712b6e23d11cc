"""Serialization of typed values: `Variable("limit", type=int)`, `Queue("jobs", type=Job)`.

Dataclasses, enums, named tuples, `msgspec.Struct` instances and pydantic models are stored as dicts, lists
and plain values, so untyped handles can read them too.

Invariants:
  1. A value round-trips: it is read back equal, with the same type or with the declared type that it is a
     subtype of. A frozendict also counts as a dict. Any other value is rejected before it is sent.
  2. A read returns a value of the declared type, or raises `WrongType`.
  3. An untyped handle behaves exactly like `pack_value` and `unpack_value`.
  4. A class that Dask or joblib pickles by value stays picklable.
  5. A read also accepts JSON forms, such as a timestamp as a string, but that changes no value that is
     readable without them. A write never stores a JSON form, which older releases could not read.
  6. `keep_unknown` adds only stored fields that the type lacks, and never changes how the type reads a value.
"""

import contextlib
import dataclasses
import datetime
import decimal
import enum
import functools
import itertools
import operator
import sys
import uuid
from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterable, Iterator
from typing import (
    Any,
    Final,
    NamedTuple,
    NewType,
    NoExtraItems,
    NotRequired,
    TypeVar,
    cast,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec
from msgspec import inspect as schema

from raftcoord.client.values.extra_items import Converter, ExtraItems, extra_items_of, schema_parts
from raftcoord.protocol.errors import RaftcoordError, WrongType
from raftcoord.protocol.real_dates import Real
from raftcoord.protocol.value_subclasses import to_base_type
from raftcoord.protocol.values import DICTS, pack_value, unpack_value

T = TypeVar("T", default=Any)
D = TypeVar("D")  # the type of a default value

_STORABLE: Final = (  # in addition to the JSON types
    *(bytes, Real.DATETIME, Real.DATE, datetime.time, datetime.timedelta),
    *(uuid.UUID, decimal.Decimal),
)
_PLAIN: Final = frozenset({type(None), bool, int, float, str, *_STORABLE})

_CONVERTERS_MAX: Final = 256  # the least recently used one is built again


def converters(kind: Any, what: str) -> tuple[Callable[[Any], bytes], Callable[[bytes], Any]]:
    """Return the pack and unpack functions for an object's values.

    Args:
        kind: the declared type, or None.
        what: the object's kind and name, for error messages.

    Raises:
        TypeError: the type is not supported.
    """
    if kind is None:
        return pack_value, unpack_value
    codec = TypedCodec(kind, what)
    return codec.pack, codec.unpack


class Stored(NamedTuple):
    """A serialized value. Its receiver is responsible for unpacking it."""

    blob: bytes


def unpack_item(unpack: Callable[[bytes], T], blob: bytes) -> T:
    """Unpack a dequeued item. On failure, `WrongType.value` holds the item, so that it is not lost."""
    try:
        return unpack_all(unpack, [blob])[0]
    except WrongType as error:
        error.value = error.value[0]
        raise


def unpack_all(unpack: Callable[[bytes], T], blobs: Iterable[bytes]) -> list[T]:
    """Unpack dequeued items. If any fails, `WrongType.value` holds all items, so that none is lost."""
    blobs = list(blobs)
    try:
        return [unpack(blob) for blob in blobs]
    except RaftcoordError as error:
        wrong_type = error if isinstance(error, WrongType) else WrongType(str(error))
        wrong_type.value = [plain_or_packed(blob) for blob in blobs]
        wrong_type.add_note("What was dequeued is in this error's `value`. `claim` would keep it queued.")
        raise wrong_type from error.__cause__


def plain_or_packed(blob: bytes) -> Any:
    """Unpack a value without a type. Return the raw bytes if this release cannot decode them."""
    try:
        return unpack_value(blob)
    except RaftcoordError:
        return blob


class TypedCodec:
    """Packs and unpacks the values of one declared type."""

    def __init__(self, kind: Any, what: str) -> None:
        self._kind = kind
        self._what = what
        build = _cached_converters if _is_hashable(kind) else _new_converters
        try:
            self._convert_written, self._convert_stored = build(kind)
        except TypeError as error:
            raise TypeError(f"{what}: type={_type_name(kind)} is not supported: {error}") from None

    def pack(self, value: Any) -> bytes:
        """Serialize a value. Raises TypeError if it does not round-trip, and the errors of `pack_value`."""
        try:
            plain = _to_plain(value)
        except RecursionError:
            raise ValueError("value is nested too deeply") from None
        blob = pack_value(plain)
        try:
            decoded = self._convert_written(plain)
        except msgspec.ValidationError as error:
            raise self._mismatch_error(value, str(error)) from None
        if not _is_same(value, decoded):
            reason = f"{value!r:.200} would be read back as {decoded!r:.200}; pass the value in that form"
            raise self._mismatch_error(value, reason)
        return blob

    def _mismatch_error(self, value: Any, reason: str) -> TypeError:
        """Return the error for a value of the wrong type. It points out distinct classes with the same
        name.
        """
        named = {item.__qualname__: item for item in _classes_named_by(self._kind)}
        for given in _classes_in(value):
            other = named.get(given.__qualname__, given)
            if given is other:
                continue
            reason = f"the value contains a {_full_name(given)}, not a {_full_name(other)}"
            if _full_name(given) == _full_name(other):
                reason = (
                    f"the value uses a different class named {_type_name(given)}. The class was "
                    "redefined, for example by rerunning a notebook cell: create the "
                    f"{self._what.split()[0]} again, too"
                )
        return TypeError(f"{self._what} has type={_type_name(self._kind)}: {reason}")

    def unpack(self, blob: bytes) -> Any:
        """Deserialize a value. Raises WrongType if it does not match the type, and the errors of
        `unpack_value`.
        """
        return self._read(unpack_value(blob))

    def _read(self, plain: Any) -> Any:
        try:
            return self._convert_stored(plain)
        except Exception as error:  # includes errors from the user's `__post_init__`
            text = f"{self._what} has type={_type_name(self._kind)}, but contains {plain!r:.200}: {error}"
            wrong_type = WrongType(text)
            wrong_type.value = plain
            raise wrong_type from None

    def reads_as(self, stored: bytes, expected: bytes) -> bool:
        """Whether a value that the cluster found different from `expected` equals it when read as this type.

        It compares every field. A class's own `__eq__` may ignore fields, and would let an update be lost.
        """
        try:
            repacked = self.pack(self.unpack(stored))
            return repacked == expected or (
                repacked != stored and unpack_value(repacked) == unpack_value(expected)
            )
        except RaftcoordError, TypeError, ValueError:  # unlike `expected`, it is not a value of this type
            return False

    def keep_unknown(self, stored: bytes | None, written: bytes) -> bytes:
        """Return `written`, plus the fields of the value that it replaces which this type lacks.

        Raises:
            WrongType: it is unclear which element of a list such a field belongs to.
        """
        if stored is None or not self.has_records:
            return written
        try:
            value = self.unpack(stored)
        except WrongType:  # the write replaces a value of another type
            return written
        old, known = unpack_value(stored), _to_plain(value)
        if known == old or not (names := {name for name, _ in _surplus(old, known, value)}):
            return written
        new = _to_plain(self.unpack(written))  # in the same form as `known`, such as 1.0 for 1

        def merged(names: Container[Any]) -> bytes | None:
            blob = pack_value(self._merge(names, old, known, value, new))
            return blob if self.reads_as(blob, written) else None

        # A validator may consume a field that the type lacks, such as a former name, and so undo the write.
        return merged(names) or merged({name for name in names if merged({name})}) or written

    def _merge(self, names: Container[Any], stored: Any, known: Any, value: Any, new: Any) -> Any:
        """Add to `new` the fields in `names` that `stored` has beyond `known`, the plain form of `value`."""
        if stored == known:
            return new
        if getattr(type(value), "__pydantic_root_model__", False):
            return self._merge(names, stored, known, value.root, new)
        merge: Callable[..., Any] = functools.partial(self._merge, names)
        config = getattr(value, "__struct_config__", None)
        if type(stored) is type(known) is type(new) is dict:
            if config is not None and config.tag is not None and new.get(config.tag_field) != config.tag:
                return new  # another member of a union
            unknown = stored.keys() - known.keys() - new.keys() if self._is_record(value) else ()
            merged = {key: item for key, item in stored.items() if key in unknown and key in names}
            by_text = {} if known.keys() <= new.keys() else {str(key): key for key in new}
            for key, *parts in _differences(stored, known, value):
                name = key if key in new else by_text.get(str(key), key)  # only one may be a JSON form
                if name in new:
                    merged[name] = merge(*parts, new[name])
            return new | merged
        if not all(isinstance(part, list | tuple) for part in (stored, known, new)):
            return new
        if config is not None or hasattr(value, "_fields"):  # an `array_like` Struct, or a named tuple
            if config is not None and config.tag is not None and list(new[:1]) != [config.tag]:
                return new
            items = list(new)
            for index, *parts in _differences(stored, known, value):
                if index < len(new):
                    items[index] = merge(*parts, new[index])
            return type(new)([*items, *(stored[len(new) :] if len(new) in names else ())])
        if not isinstance(value, list | tuple) or len(stored) != len(known):
            return new
        if known == new and repr(known) == repr(new):  # unchanged; `==` alone would confuse 1 and True
            return type(new)(map(merge, stored, known, value, new))
        return type(new)(self._merge_elements(merge, list(zip(stored, known, value, strict=True)), new))

    def _merge_elements(self, merge: Callable[..., Any], old: list[Any], new: Any) -> list[Any]:
        """Elements have no names. Unchanged ones match, and the others only if no mix-up would matter."""
        places: dict[bytes, deque[int]] = defaultdict(deque)
        for index, (_, known, _) in enumerate(old):
            places[pack_value(known)].append(index)
        found = [left.popleft() if (left := places.get(pack_value(item))) else None for item in new]
        gone = sorted(index for left in places.values() for index in left)
        added = [index for index, match in enumerate(found) if match is None]
        is_unclear = added or len(places) < len(old)
        if is_unclear and any(merge(*old[index], old[index][1]) != old[index][1] for index in gone):
            variants = {frozenset(_surplus(*parts)) for parts in old} - {frozenset()}
            fields = frozenset().union(*variants)
            if len(variants) > 1 and len(dict(fields)) < len(fields):  # not while all have the default
                raise WrongType(
                    f"{self._what} was not changed: the elements of a list differ in stored fields that "
                    f"type={_type_name(self._kind)} lacks. Add the fields; to erase them, call `set`"
                )
            for index, match in zip(added, gone, strict=False):
                found[index] = match
        return [item if at is None else merge(*old[at], item) for at, item in zip(found, new, strict=True)]

    @functools.cached_property
    def has_records(self) -> bool:
        """Whether the type mentions a class with named fields."""
        return any(
            dataclasses.is_dataclass(kind)
            or _is_model(kind)
            or hasattr(kind, "__struct_fields__")
            or hasattr(kind, "__required_keys__")
            for kind in _classes_named_by(self._kind)
        )

    def _is_record(self, value: Any) -> bool:
        """Whether a value's keys are field names. A dict's keys are user data, unless it is a `TypedDict`."""
        if isinstance(value, frozendict):
            return False
        return not isinstance(value, dict) or any(
            required <= value.keys() <= kind.__annotations__.keys()
            for kind, required in self._typed_dicts.items()
        )

    @functools.cached_property
    def _typed_dicts(self) -> dict[Any, set[str]]:
        """The required keys of each `TypedDict` that the type mentions."""
        classes = _classes_named_by(self._kind)
        return {kind: _required_keys(kind) for kind in classes if hasattr(kind, "__required_keys__")}


def _new_converters(kind: Any) -> tuple[Converter, Converter]:
    """Return the converters for writes and for reads (invariant 5)."""
    if not any(map(_has_extra_items, _classes_named_by(kind))):
        return _msgspec_converters(kind)
    extra = ExtraItems(kind)  # first, because it fills the caches that `_new_converter` deletes
    pairs = {owner: _msgspec_converters(items) for owner, items in extra.kinds.items()}
    written, stored = _msgspec_converters(kind)
    return (
        extra.keeping(written, {owner: pair[0] for owner, pair in pairs.items()}),
        extra.keeping(stored, {owner: pair[1] for owner, pair in pairs.items()}),
    )


def _has_extra_items(kind: type) -> bool:
    try:
        return extra_items_of(kind) is not NoExtraItems
    except NameError:  # `ExtraItems` reports it
        return True


def _msgspec_converters(kind: Any) -> tuple[Converter, Converter]:
    """Like `_new_converters`, but the converters drop the extra items of a `TypedDict`."""
    parses_keys = _can_parse_keys(kind)  # first, because it fills the caches that `_new_converter` deletes
    # Bytes have no JSON form, because ordinary words are valid Base64.
    return _new_converter(kind), _new_converter(kind, builtin_types=(bytes,), str_keys=parses_keys)


def _new_converter(
    kind: Any, *, builtin_types: tuple[type, ...] = _STORABLE, str_keys: bool = False
) -> Callable[[Any], Any]:
    """Return a function that builds a `kind` from plain values. Raises TypeError if it is not supported."""
    with contextlib.suppress(msgspec.ValidationError):  # the type is supported, but None is not a valid value
        msgspec.convert(None, kind, builtin_types=_STORABLE)
    convert = functools.partial(
        msgspec.convert, builtin_types=builtin_types, str_keys=str_keys, dec_hook=_validate_model
    )
    by_value = [each for each in _classes_named_by(kind) if not _is_importable(each)]
    if not by_value:
        return functools.partial(convert, type=kind)
    # msgspec caches an unpicklable description in each class that it converts to. A Struct keeps its own
    # reference to the descriptions of its fields, so the classes can then do without (invariant 4).
    box = msgspec.defstruct("Box", [("item", kind)], array_like=True)
    msgspec.msgpack.Decoder(box)  # builds the description
    for each in by_value:
        with contextlib.suppress(AttributeError, TypeError):  # it has none, or is an immutable class
            delattr(each, "__msgspec_cache__")

    def convert_in_box(plain: Any) -> Any:
        try:
            return convert([plain], box).item
        except msgspec.ValidationError as error:  # remove the box from the path at the end of the message
            text = "`$".join(str(error).rsplit("`$[0]", 1)).removesuffix(" - at `$`")
            raise msgspec.ValidationError(text) from error.__cause__

    return convert_in_box


_cached_converters: Final = functools.lru_cache(_CONVERTERS_MAX, typed=True)(_new_converters)


def _can_parse_keys(kind: Any) -> bool:
    """Whether msgspec may parse string keys, such as "1" for an int. It does so in every dict or in none."""
    try:
        parts = schema_parts(schema.type_info(kind))
    except Exception:  # msgspec cannot describe every type that it can convert
        return False
    dicts = (part for part in parts if isinstance(part, schema.DictType | schema.FrozenDictType))
    return not any(_is_ambiguous_key(part.key_type) for part in dicts)


def _is_ambiguous_key(key: schema.Type) -> bool:
    """Whether parsing could misread a string key: as Base64, or as a number although it is valid as it is."""
    choices: list[object] = []
    for part in schema_parts(key):
        if isinstance(part, schema.BytesType):
            return True
        if isinstance(part, schema.LiteralType):
            choices += part.values
        elif isinstance(part, schema.EnumType):
            values = [member.value for member in part.cls]
            choices += values
            has_fallback = any("_missing_" in vars(base) for base in part.cls.mro() if base is not enum.Enum)
            if has_fallback and any(isinstance(value, str) for value in values):
                choices.append("0")  # stands for any string
        elif isinstance(part, schema.IntType | schema.FloatType):
            choices.append(0)  # stands for any number
    return any(isinstance(choice, int) for choice in choices) and any(map(_is_numeral, choices))


def _is_numeral(choice: object) -> bool:
    try:
        float(str(choice))
    except ValueError:
        return False
    return isinstance(choice, str)


def _is_hashable(kind: Any) -> bool:
    try:
        hash(kind)
    except TypeError:  # such as `Annotated` with a list
        return False
    return True


def _is_importable(kind: type) -> bool:
    """Whether a worker can import a class by name, unlike one from a script, notebook or function."""
    if kind.__module__ in ("__main__", "__mp_main__"):
        return False
    found: object = sys.modules.get(kind.__module__)
    for name in kind.__qualname__.split("."):
        found = getattr(found, name, None)
    return found is kind or kind.__module__ == "builtins"  # `NoneType` has no name there


def _required_keys(kind: Any) -> set[str]:
    """Return a `TypedDict`'s required keys. `__required_keys__` ignores a postponed `NotRequired`."""
    try:
        hints = get_type_hints(kind, include_extras=True)
    except Exception:  # unresolvable forward references, so any key may be optional
        return set()
    return {key for key in kind.__required_keys__ if not _is_optional_key(hints[key])}


def _is_optional_key(hint: Any) -> bool:
    """Whether an annotation is `NotRequired`, which `Annotated` or `ReadOnly` may enclose."""
    return get_origin(hint) is NotRequired or any(map(_is_optional_key, get_args(hint)[:1]))


def _differences(stored: Any, known: Any, value: Any) -> Iterator[tuple[Any, Any, Any, Any]]:
    """For each part whose stored and plain forms differ, yield its key or index, both, and its typed form."""
    if type(stored) is type(known) is dict:
        if known.items() <= stored.items():
            return
        fields, names = _fields_by_name(value), {}
        if isinstance(value, dict | frozendict):
            fields = {_to_plain(key): item for key, item in value.items()}
            keys = list(fields)
            if len(fields) == len(known) and fields.keys() != known.keys():  # a model's JSON form
                fields = dict(zip(known, fields.values(), strict=True))
            if not fields.keys() <= stored.keys():
                names = dict(zip(fields, _stored_keys(stored, keys), strict=True))
        for key, item in (fields or {}).items():
            name = key if key in stored else names.get(key, key)
            if key in known and name in stored and stored[name] != known[key]:
                yield key, stored[name], known[key], item
    elif isinstance(stored, list | tuple) and isinstance(known, list | tuple):
        fields = _fields_by_name(value)
        items = value if fields is None else [*known[: len(known) - len(fields)], *fields.values()]  # a tag
        if isinstance(items, list | tuple):
            parts = zip(range(len(items)), stored, known, items, strict=False)
            yield from itertools.compress(parts, map(operator.ne, stored, known))


def _stored_keys(stored: dict[Any, Any], keys: list[Any]) -> list[Any]:
    """Return the stored form of each plain key. JSON has string keys, and a time has many spellings."""
    names = {}
    for kind, name in itertools.product(_PLAIN.intersection(map(type, keys)), stored):
        with contextlib.suppress(msgspec.ValidationError, TypeError):  # a signaling NaN has no hash
            names[msgspec.convert(name, kind, strict=False)] = name
    return [names.get(key, key) for key in keys]


def _surplus(stored: Any, known: Any, value: Any) -> Iterator[tuple[Any, bytes]]:
    """Yield the name or position, and the packed value, of everything that `stored` has beyond `known`."""
    while getattr(type(value), "__pydantic_root_model__", False):
        value = value.root
    if type(stored) is type(known) is dict:
        yield from ((key, pack_value(item)) for key, item in stored.items() if key not in known)
    elif isinstance(value, msgspec.Struct) and (tail := stored[len(known) :]):
        yield len(known), pack_value(tail)
    for _, *parts in _differences(stored, known, value):
        yield from _surplus(*parts)


def _is_model(kind: Any) -> bool:
    """Whether `kind` is a pydantic model class. If it is, the application has already imported pydantic."""
    base = getattr(sys.modules.get("pydantic.main"), "BaseModel", None)
    return base is not None and base in getattr(kind, "__mro__", ())


def _validate_model(kind: Any, plain: Any) -> Any:
    """Build a pydantic model for msgspec. For any other class, let msgspec report the mismatch."""
    if not _is_model(kind):
        return plain
    # Strict mode would reject the stored form of values such as enums and URLs.
    return kind.model_validate(plain, strict=False, by_alias=False, by_name=True)


def _dump_model(model: Any) -> Any:
    """Convert a pydantic model to plain values. Use its JSON form if a field, such as a URL, needs that."""
    options = {"by_alias": False, "round_trip": True, "warnings": False}
    try:
        plain = _to_plain(model.model_dump(**options))
        pack_value(plain)
    except TypeError:
        return model.model_dump(mode="json", **options)
    return plain


def _type_name(kind: Any) -> str:
    if isinstance(kind, str):
        return repr(kind)
    return kind.__qualname__ if type(kind) in (type, enum.EnumMeta) or _is_model(kind) else str(kind)


def _full_name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _classes_in(value: Any) -> set[type]:
    """Return the classes of a value and of everything nested in it."""
    classes, pending = set(), [value]
    while pending:
        item = pending.pop()
        classes.add(type(item))
        fields = _fields_by_name(item) or (item if isinstance(item, dict | frozendict) else None)
        if fields is not None:
            pending += [*fields, *fields.values()]
        elif isinstance(item, list | tuple | set | frozenset):
            pending += item
    return classes


def _classes_named_by(kind: Any) -> set[type]:
    """Return the classes that a type mentions, such as `Job` in `list[Job]`, including its field types."""
    classes, expanded, pending = set(), set(), [kind]
    while pending:
        item = pending.pop()
        pending += get_args(item)
        item = get_origin(item) or item  # a generic class
        if isinstance(item, NewType):
            pending.append(item.__supertype__)
        elif type(item).__name__ in ("TypeVar", "TypeAliasType") and item not in expanded:
            expanded.add(item)  # a bound or an alias may refer to itself
            with contextlib.suppress(Exception):  # evaluated only now, and may need a `TYPE_CHECKING` import
                pending.append(item.__bound__ if isinstance(item, TypeVar) else item.__value__)
        if isinstance(item, type) and item not in classes:
            classes.add(item)
            for parent in item.__mro__:  # such as `Job` in `class Jobs(Page[Job])`
                pending += (
                    each for base in vars(parent).get("__orig_bases__", ()) for each in get_args(base)
                )
            with contextlib.suppress(Exception):  # unresolvable forward references
                pending += get_type_hints(item).values()
            with contextlib.suppress(NameError):
                pending.append(extra_items_of(item))
    return classes


def _fields_by_name(value: Any) -> dict[str, Any] | None:
    """Return the fields of a dataclass, Struct or pydantic model, keyed by their stored names. Return None
    for other values.
    """
    if isinstance(value, msgspec.Struct):
        names = zip(value.__struct_encode_fields__, value.__struct_fields__, strict=True)
        return {stored: getattr(value, name) for stored, name in names}
    kind: Any = type(value)
    if (fields := _dataclass_fields(kind)) is not None:
        return {name: getattr(value, name) for name in fields}
    if _is_model(kind):
        return dict(iter(value))
    return None


@functools.lru_cache(_CONVERTERS_MAX)
def _dataclass_fields(kind: Any) -> tuple[str, ...] | None:
    return tuple(field.name for field in dataclasses.fields(kind)) if dataclasses.is_dataclass(kind) else None


def _to_plain(value: Any) -> Any:
    """Convert a value to serializable built-in types. Values of unknown types are returned unchanged."""
    kind = type(value)
    if kind in _PLAIN:
        return value
    if isinstance(value, enum.Enum):
        return value.value
    if kind in DICTS:
        return {_to_plain(key): _to_plain(item) for key, item in value.items()}
    if kind in (list, tuple, set, frozenset):
        items = kind(value)  # a copy, because a validator or another thread may modify a list or set
        return items if _PLAIN.issuperset(map(type, items)) else kind(map(_to_plain, items))
    if hasattr(kind, "_fields"):
        return tuple(map(_to_plain, value))
    if _is_model(kind):
        return _dump_model(value)
    fields = _fields_by_name(value)
    if fields is None:
        plain = to_base_type(value)
        return value if plain is value else _to_plain(plain)
    plain = fields
    if not _PLAIN.issuperset(map(type, fields.values())):
        plain = {name: _to_plain(item) for name, item in fields.items()}
    if isinstance(value, msgspec.Struct):
        config = value.__struct_config__
        if config.tag is not None:
            plain = {config.tag_field or "type": config.tag, **plain}
        if config.array_like:
            return list(plain.values())
    return plain


def _is_same(value: Any, decoded: Any) -> bool:
    """Whether `decoded` equals `value` and has the same types, recursively."""
    if value is decoded:  # conversion keeps most scalars
        return True
    kind = type(value)
    if kind is not type(decoded):
        plain = to_base_type(value)
        if plain is not value:  # such as a `StrEnum` where a str is expected
            return _is_same(plain, decoded)
        if kind is frozendict and type(decoded) is dict:
            return _is_same(dict(value), decoded)
        return kind is int and type(decoded) is float and value == decoded  # an int where a float is expected
    if kind in DICTS:
        return value.keys() == decoded.keys() and all(map(_is_same, value.values(), map(decoded.get, value)))
    if isinstance(value, list | tuple):
        return len(value) == len(decoded) and (
            all(map(operator.is_, value, decoded)) or all(map(_is_same, value, decoded))
        )
    if (names := _dataclass_fields(cast(Any, kind))) is not None:
        for name in names:
            if (own := getattr(value, name)) is not (other := getattr(decoded, name)) and not _is_same(
                own, other
            ):
                return False
        return True
    fields = _fields_by_name(value)
    if fields is not None:
        return _is_same(fields, _fields_by_name(decoded))
    return bool(value == decoded or value != value)  # NaN
