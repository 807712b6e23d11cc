"""What a token permits, and whether that is enough for an operation.

A grant is `*`, a prefix of names that ends with `/`, or a whole name. It permits to read or to write; writing
includes reading. `admin` permits what is about the cluster itself, and no object.

Grants are judged by the *path* of a name, as people write it: of a tuple, the parts with a `/` between them.
A namespace is the first part of a tuple, so `jobs/` covers the namespace `jobs`, too.

Invariants:
  1. Every name counts that an operation has, at any depth, and every operation that it contains.
  2. What cannot be judged by a name is only covered by `*`: a name that no client packs so, and an operation
     that names no object.
"""

from __future__ import annotations

import functools
import shlex
from collections.abc import Iterator
from typing import Annotated, Any, Final, NamedTuple, TypeAlias, get_args, get_origin

import msgspec
from msgspec import Meta, Struct

from raftcoord.protocol.errors import BadRequest
from raftcoord.protocol.operation import OBJECT_NAME_MARKER, Needs, Operation
from raftcoord.protocol.tokens import ANONYMOUS
from raftcoord.protocol.values import NAME_BYTES_MAX, pack_name, unpack_for_replica

WILDCARD: Final = "*"
PATTERNS_MAX: Final = 1000  # of one token, of each sort
_DISPLAY_LENGTH_MAX: Final = 120
_PATH_CACHE_SIZE: Final = 10_000

Pattern: TypeAlias = Annotated[str, Meta(min_length=1, max_length=NAME_BYTES_MAX)]
Patterns: TypeAlias = Annotated[tuple[Pattern, ...], Meta(max_length=PATTERNS_MAX)]

_FIRST_TOKEN_HINT: Final = (
    ". `raftcoord token add NAME --admin --config FILE` makes the first one, with the settings of a replica"
)


class MissingPermission(NamedTuple):
    """What an operation needs, and a token does not permit.

    Attributes:
        grant: for reading or writing; the smallest one that is enough.
    """

    needs: Needs
    pattern: str = ""

    @property
    def option(self) -> str:
        """The option of `raftcoord token grant` that permits it."""
        if self.needs is Needs.ADMIN:
            return "--admin"
        return f"--{self.needs.name.lower()} {shlex.quote(self.pattern)}"

    def message(self, principal: str) -> str:
        """Return why the bearer of this token is refused, and the command that permits it."""
        what = "administer the cluster"
        if self.needs is not Needs.ADMIN:
            target = "all objects" if self.pattern == WILDCARD else repr(self.pattern)
            what = f"{self.needs.name.lower()} {target}"
        if principal == ANONYMOUS:
            first = _FIRST_TOKEN_HINT if self.needs is Needs.ADMIN else ""
            return f"a token is needed to {what:.{_DISPLAY_LENGTH_MAX}}: set RAFTCOORD_TOKEN, or pass token={first}"
        if len(self.option) > _DISPLAY_LENGTH_MAX:  # a command that was cut off would permit something else
            return f"the token {principal!r} may not {what:.{_DISPLAY_LENGTH_MAX}}…"
        return (
            f"the token {principal!r} may not {what}; an administrator permits it with "
            f"`raftcoord token grant {principal} {self.option}`"
        )


class Permissions(Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    """What a token permits."""

    reads: Patterns = ()
    writes: Patterns = ()
    admin: bool = False

    def missing_permission(self, operation: Operation[Any]) -> MissingPermission | None:
        """Return the first thing that an operation needs, and this does not permit; None if it permits it."""
        for required in required_permissions(operation):
            if not self.permits(required):
                return required
        return None

    def permits(self, needed: MissingPermission) -> bool:
        """Whether this is enough."""
        if needed.needs is Needs.ADMIN:
            return self.admin
        if _covers(self.writes, needed.pattern):
            return True
        return needed.needs is Needs.READ and _covers(self.reads, needed.pattern)

    def union(self, other: Permissions) -> Permissions:
        """Return what either of the two permits."""
        reads, writes = (
            dict.fromkeys(a + b) for a, b in ((self.reads, other.reads), (self.writes, other.writes))
        )
        return Permissions(tuple(reads), tuple(writes), self.admin or other.admin)

    def without(self, other: Permissions) -> Permissions:
        """Return this without the grants of the other."""
        reads = tuple(pattern for pattern in self.reads if pattern not in other.reads)
        writes = tuple(pattern for pattern in self.writes if pattern not in other.writes)
        return Permissions(reads, writes, self.admin and not other.admin)


ALL_PERMISSIONS: Final = Permissions(writes=(WILDCARD,), admin=True)


def check_pattern(text: str) -> str:
    """Return a grant. Raises ValueError for what cannot be one."""
    if not text or text != text.strip():
        raise ValueError(f"{text!r:.80} is not a grant: write a prefix such as jobs/, a whole name, or '*'")
    if WILDCARD in text[:-1] or (text != WILDCARD and text.endswith(WILDCARD)):
        prefix = text.partition(WILDCARD)[0]
        hint = (
            f"write {prefix!r:.80} for all names that begin so"
            if prefix.endswith("/")
            else "'*' stands alone"
        )
        raise ValueError(f"{text!r:.80} is not a grant: {hint}")
    return text


def _covers(patterns: tuple[str, ...], wanted: str) -> bool:
    """Whether one of the grants permits all that another one permits."""
    for pattern in patterns:
        if pattern in (wanted, WILDCARD) or (pattern.endswith("/") and wanted.startswith(pattern)):
            return True
    return False


# What operations need.


def required_permissions(operation: Operation[Any]) -> Iterator[MissingPermission]:
    """Yield all that the token of the caller must permit."""
    needs, fields = operation.needs, _fields_with_names(type(operation))
    found = False
    for name in fields:
        for needed in _required_for_field(getattr(operation, name), needs):
            found = True
            yield needed
    name_prefix = operation.name_prefix
    if needs is Needs.ADMIN:
        yield MissingPermission(needs)
    elif needs is not Needs.OWN_SESSION and (name_prefix is not None or not found):
        # Of "jobs/a" all after the last "/" does not count: a grant for the name "jobs/a" covers only that.
        yield MissingPermission(needs, (name_prefix or "")[: (name_prefix or "").rfind("/") + 1] or WILDCARD)


def _required_for_field(value: Any, needs: Needs) -> Iterator[MissingPermission]:
    """Yield what is needed for a field that has names, or for a part of it."""
    if type(value) is bytes:
        if needs is not Needs.OWN_SESSION:
            yield MissingPermission(needs, path_of(value) or WILDCARD)
    elif isinstance(value, Operation):
        yield from required_permissions(value)
    elif isinstance(value, Struct):
        for name in _fields_with_names(type(value)):
            yield from _required_for_field(getattr(value, name), getattr(value, "needs", needs))
    elif isinstance(value, list | tuple):
        for part in value:
            yield from _required_for_field(part, needs)


@functools.cache
def _fields_with_names(kind: type[Struct]) -> tuple[str, ...]:
    """Return the fields of a structure that have names of objects, or other operations."""
    return tuple(field.name for field in msgspec.structs.fields(kind) if _has_names(field.type))


def _has_names(kind: Any) -> bool:
    if isinstance(kind, type) and issubclass(kind, Struct):
        return issubclass(kind, Operation) or bool(_fields_with_names(kind))
    if get_origin(kind) is Annotated:
        inner, *notes = get_args(kind)
        return OBJECT_NAME_MARKER in notes or _has_names(inner)
    return any(map(_has_names, get_args(kind)))


# Names as people write them.


@functools.lru_cache(_PATH_CACHE_SIZE)
def path_of(name: bytes) -> str | None:
    """Return the path of a packed name; None if no client packs a name so."""
    try:
        value = unpack_for_replica(name)
        if pack_name(value) != name:
            return None
    except (BadRequest, TypeError, ValueError):
        return None
    return _path(value)


def _path(name: Any) -> str:
    if type(name) is tuple:
        return "/".join(map(_path, name))
    return name.decode("utf-8", "backslashreplace") if type(name) is bytes else str(name)


def prefix_path(namespace: bytes | None, prefix: str) -> str:
    """Return the `Operation.name_prefix` of all names in a namespace that begin with this prefix.

    Args:
        namespace: its packed name; None for names that are in none.
        prefix: "jobs/", or "" for all names.
    """
    if namespace is None:
        return prefix
    path = path_of(namespace)
    return "" if path is None else f"{path}/{prefix}"
