"""Support for `TypedDict(extra_items=…)`. msgspec drops every undeclared key, so a second pass restores them.

Invariants:
  1. The pass pairs each converted value with its plain form by key or position. A type is refused if that
     could pair the wrong parts: a set has no order, and `__post_init__` may rearrange its fields.
"""

import sys
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Never, NoExtraItems, ReadOnly, TypeVar, get_args, get_origin, get_type_hints

import msgspec
from msgspec import inspect as schema

type Converter = Callable[[Any], Any]


def extra_items_of(kind: Any) -> Any:
    """Return the type of the extra items that a `TypedDict` declares or inherits, or else `NoExtraItems`.

    Raises:
        NameError: the type has an unresolvable forward reference.
    """
    cls = get_origin(kind) or kind
    if not hasattr(cls, "__required_keys__") or getattr(cls, "__closed__", None):
        return NoExtraItems
    hint: Any = getattr(cls, "__extra_items__", NoExtraItems)
    backport = getattr(sys.modules.get("typing_extensions"), "NoExtraItems", NoExtraItems)
    if hint is NoExtraItems or hint is backport:
        inherited = map(extra_items_of, getattr(cls, "__orig_bases__", ()))
        hint = next((each for each in inherited if each is not NoExtraItems), NoExtraItems)
    else:
        hint = _resolved(hint, cls)
    arguments = dict(zip(getattr(cls, "__parameters__", ()), get_args(kind), strict=False))
    if isinstance(hint, TypeVar):
        hint = arguments.get(hint, hint)
    elif get_origin(hint) is not None and (parameters := getattr(hint, "__parameters__", ())):
        hint = hint[tuple(arguments.get(each, each) for each in parameters)]
    return NoExtraItems if hint is Never or hint is typing.NoReturn else hint


def _resolved(hint: Any, owner: Any) -> Any:
    """Evaluate the forward references in the `extra_items` of `owner`, and remove `ReadOnly`."""
    names = {each.__name__: each for each in (owner, *owner.__type_params__)}
    module = getattr(sys.modules.get(owner.__module__), "__dict__", {})
    holder = types.SimpleNamespace(__annotations__={"item": hint})
    hint = get_type_hints(holder, module, names, include_extras=True)["item"]
    return get_args(hint)[0] if get_origin(hint) is ReadOnly else hint


def schema_parts(root: schema.Type) -> Iterable[object]:
    """Return a type's description and all descriptions nested in it, which may form cycles."""
    parts: dict[int, object] = {}
    pending: list[object] = [root]
    while pending:
        part = pending.pop()
        if isinstance(part, tuple):
            pending += part
        elif isinstance(part, schema.Type | schema.Field) and id(part) not in parts:
            parts[id(part)] = part
            pending += msgspec.structs.astuple(part)
    return parts.values()


class ExtraItems:
    """Finds the `TypedDict`s with extra items in a type, and restores those items in converted values.

    Attributes:
        kinds: for each such `TypedDict`, the type of a dict of its extra items.

    Raises:
        TypeError: the extra items cannot be restored (invariant 1).
    """

    def __init__(self, kind: Any) -> None:
        self.kinds: dict[Any, Any] = {}
        self._schemas: dict[Any, schema.Type] = {}  # of `kinds`
        self._enclosing: set[int] = set()  # the ids of the descriptions that can contain extra items
        try:
            self._root = schema.type_info(kind)
            parts = self._describe()
        except Exception as error:  # msgspec cannot describe every type that it can convert
            raise TypeError(f"cannot resolve a TypedDict with extra_items: {error}") from None
        for part in parts:
            if isinstance(part, schema.Type) and any(map(self._has_extra_items, schema_parts(part))):
                _reject_rearranging(part)
                self._enclosing.add(id(part))

    def _describe(self) -> list[object]:
        """Fill `kinds`, and return all descriptions, including those within extra items."""
        parts = list(schema_parts(self._root))
        for part in parts:  # grows
            if isinstance(part, schema.TypedDictType) and part.cls not in self.kinds:
                item = extra_items_of(part.cls)
                if item is not NoExtraItems:
                    self.kinds[part.cls] = types.GenericAlias(dict, (str, item))
                    self._schemas[part.cls] = schema.type_info(self.kinds[part.cls])
                    parts += schema_parts(self._schemas[part.cls])
        return parts

    def _has_extra_items(self, part: object) -> bool:
        return isinstance(part, schema.TypedDictType) and part.cls in self.kinds

    def keeping(self, convert: Converter, converters: Mapping[Any, Converter]) -> Converter:
        """Wrap `convert` so that it keeps extra items. `converters` has the same keys as `kinds`."""

        def restore(part: schema.Type, plain: Any, value: Any) -> Any:
            if id(part) not in self._enclosing:
                return value
            for child in _children(part, plain, value):
                restore(*child)
            if isinstance(part, schema.TypedDictType) and part.cls in self.kinds and type(value) is dict:
                extra = {key: item for key, item in plain.items() if key not in value}
                try:
                    converted = converters[part.cls](extra)
                except msgspec.ValidationError as error:
                    raise msgspec.ValidationError(f"extra_items of {part.cls.__name__}: {error}") from None
                value.update(restore(self._schemas[part.cls], extra, converted))
            return value

        return lambda plain: restore(self._root, plain, convert(plain))


def _reject_rearranging(part: schema.Type) -> None:
    """Raise TypeError if `part`, which can contain extra items, would break invariant 1."""
    if isinstance(part, schema.SetType | schema.FrozenSetType):
        raise TypeError("a set cannot contain a TypedDict with extra_items: use a list")
    cls = getattr(part, "cls", None)
    cls = get_origin(cls) or cls
    for hook in ("__post_init__", "__attrs_post_init__"):
        if cls is not None and hasattr(cls, hook):
            raise TypeError(
                f"{cls.__name__}.{hook} would not see the extra_items of a TypedDict in its fields: "
                "declare that field as a dict"
            )


def _children(part: schema.Type, plain: Any, value: Any) -> Iterator[tuple[schema.Type, Any, Any]]:
    """Yield the description, plain form and converted form of each value directly inside `value`.

    Yield nothing if `value` belongs to another member of a union, which has at most one dict-like and one
    array-like member, apart from tagged Structs.
    """
    match part:
        case schema.Metadata():
            yield part.type, plain, value
        case schema.UnionType():
            yield from ((member, plain, value) for member in part.types)
        case schema.DictType() | schema.FrozenDictType() if isinstance(value, dict | frozendict):
            if len(value) < len(plain):
                raise msgspec.ValidationError("two keys of a dict are equal after conversion")
            yield from ((part.value_type, *pair) for pair in zip(plain.values(), value.values(), strict=True))
        case schema.ListType() | schema.VarTupleType() if isinstance(value, list | tuple):
            yield from ((part.item_type, *pair) for pair in zip(plain, value, strict=True))
        case schema.TupleType() if isinstance(value, tuple):
            yield from zip(part.item_types, plain, value, strict=True)
        case schema.TypedDictType() if type(value) is dict:
            yield from (
                (each.type, plain[each.name], value[each.name]) for each in part.fields if each.name in value
            )
        case schema.DataclassType() | schema.NamedTupleType() | schema.StructType() if type(value) is (
            get_origin(part.cls) or part.cls
        ):
            if not isinstance(plain, dict):  # positional, after the tag if there is one
                items = list(plain)[getattr(part, "tag", None) is not None :]
                plain = dict(zip((each.encode_name for each in part.fields), items, strict=False))
            for each in part.fields:
                if each.encode_name in plain:
                    yield each.type, plain[each.encode_name], getattr(value, each.name)
