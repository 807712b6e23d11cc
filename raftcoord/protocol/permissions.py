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
from raftcoord.protocol.operation import OF_AN_OBJECT, Needs, Operation
from raftcoord.protocol.tokens import NO_BEARER
from raftcoord.protocol.values import NAME_BYTES_MAX, pack_name, unpack_for_replica

EVERYTHING: Final = "*"
GRANTS_MAX: Final = 1000  # of one token, of each sort
_SHOWN_MAX: Final = 120
_NAMES_KNOWN_MAX: Final = 10_000

Grant: TypeAlias = Annotated[str, Meta(min_length=1, max_length=NAME_BYTES_MAX)]
Grants: TypeAlias = Annotated[tuple[Grant, ...], Meta(max_length=GRANTS_MAX)]

_FIRST_TOKEN: Final = (
    ". `raftcoord token add NAME --admin --config FILE` makes the first one, with the settings of a replica"
)


class MissingPermission(NamedTuple):
    """What an operation needs, and a token does not permit.

    Attributes:
        grant: for reading or writing; the smallest one that is enough.
    """

    needs: Needs
    grant: str = ""

    @property
    def option(self) -> str:
        """The option of `raftcoord token grant` that permits it."""
        if self.needs is Needs.ADMIN:
            return "--admin"
        return f"--{self.needs.name.lower()} {shlex.quote(self.grant)}"

    def text(self, bearer: str) -> str:
        """Return why the bearer of this token is refused, and the command that permits it."""
        what = "administer the cluster"
        if self.needs is not Needs.ADMIN:
            shown = "all objects" if self.grant == EVERYTHING else repr(self.grant)
            what = f"{self.needs.name.lower()} {shown}"
        if bearer == NO_BEARER:
            first = _FIRST_TOKEN if self.needs is Needs.ADMIN else ""
            return f"a token is needed to {what:.{_SHOWN_MAX}}: set RAFTCOORD_TOKEN, or pass token={first}"
        if len(self.option) > _SHOWN_MAX:  # a command that was cut off would permit something else
            return f"the token {bearer!r} may not {what:.{_SHOWN_MAX}}…"
        return (
            f"the token {bearer!r} may not {what}; an administrator permits it with "
            f"`raftcoord token grant {bearer} {self.option}`"
        )


class Rights(Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    """What a token permits."""

    reads: Grants = ()
    writes: Grants = ()
    admin: bool = False

    def lack_for(self, operation: Operation[Any]) -> MissingPermission | None:
        """Return the first thing that an operation needs, and this does not permit; None if it permits it."""
        for lack in needed_by(operation):
            if not self.permits(lack):
                return lack
        return None

    def permits(self, needed: MissingPermission) -> bool:
        """Whether this is enough."""
        if needed.needs is Needs.ADMIN:
            return self.admin
        if _covers(self.writes, needed.grant):
            return True
        return needed.needs is Needs.READ and _covers(self.reads, needed.grant)

    def joined(self, other: Rights) -> Rights:
        """Return what either of the two permits."""
        reads, writes = (
            dict.fromkeys(a + b) for a, b in ((self.reads, other.reads), (self.writes, other.writes))
        )
        return Rights(tuple(reads), tuple(writes), self.admin or other.admin)

    def without(self, other: Rights) -> Rights:
        """Return this without the grants of the other."""
        reads = tuple(grant for grant in self.reads if grant not in other.reads)
        writes = tuple(grant for grant in self.writes if grant not in other.writes)
        return Rights(reads, writes, self.admin and not other.admin)


ALL_RIGHTS: Final = Rights(writes=(EVERYTHING,), admin=True)


def check_grant(text: str) -> str:
    """Return a grant. Raises ValueError for what cannot be one."""
    if not text or text != text.strip():
        raise ValueError(f"{text!r:.80} is not a grant: write a prefix such as jobs/, a whole name, or '*'")
    if EVERYTHING in text[:-1] or (text != EVERYTHING and text.endswith(EVERYTHING)):
        prefix = text.partition(EVERYTHING)[0]
        hint = (
            f"write {prefix!r:.80} for all names that begin so"
            if prefix.endswith("/")
            else "'*' stands alone"
        )
        raise ValueError(f"{text!r:.80} is not a grant: {hint}")
    return text


def _covers(grants: tuple[str, ...], wanted: str) -> bool:
    """Whether one of the grants permits all that another one permits."""
    for grant in grants:
        if grant in (wanted, EVERYTHING) or (grant.endswith("/") and wanted.startswith(grant)):
            return True
    return False


# What operations need.


def needed_by(operation: Operation[Any]) -> Iterator[MissingPermission]:
    """Yield all that the token of the caller must permit."""
    needs, fields = operation.needs, _fields_with_names(type(operation))
    found = False
    for name in fields:
        for needed in _needed_in(getattr(operation, name), needs):
            found = True
            yield needed
    area = operation.area
    if needs is Needs.ADMIN:
        yield MissingPermission(needs)
    elif needs is not Needs.OWN_SESSION and (area is not None or not found):
        # Of "jobs/a" all after the last "/" does not count: a grant for the name "jobs/a" covers only that.
        yield MissingPermission(needs, (area or "")[: (area or "").rfind("/") + 1] or EVERYTHING)


def _needed_in(value: Any, needs: Needs) -> Iterator[MissingPermission]:
    """Yield what is needed for a field that has names, or for a part of it."""
    if type(value) is bytes:
        if needs is not Needs.OWN_SESSION:
            yield MissingPermission(needs, path_of(value) or EVERYTHING)
    elif isinstance(value, Operation):
        yield from needed_by(value)
    elif isinstance(value, Struct):
        for name in _fields_with_names(type(value)):
            yield from _needed_in(getattr(value, name), getattr(value, "needs", needs))
    elif isinstance(value, list | tuple):
        for part in value:
            yield from _needed_in(part, needs)


@functools.cache
def _fields_with_names(kind: type[Struct]) -> tuple[str, ...]:
    """Return the fields of a structure that have names of objects, or other operations."""
    return tuple(field.name for field in msgspec.structs.fields(kind) if _has_names(field.type))


def _has_names(kind: Any) -> bool:
    if isinstance(kind, type) and issubclass(kind, Struct):
        return issubclass(kind, Operation) or bool(_fields_with_names(kind))
    if get_origin(kind) is Annotated:
        inner, *notes = get_args(kind)
        return OF_AN_OBJECT in notes or _has_names(inner)
    return any(map(_has_names, get_args(kind)))


# Names as people write them.


@functools.lru_cache(_NAMES_KNOWN_MAX)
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


def area_of(namespace: bytes | None, prefix: str) -> str:
    """Return the `Operation.area` of all names in a namespace that begin with this prefix.

    Args:
        namespace: its packed name; None for names that are in none.
        prefix: "jobs/", or "" for all names.
    """
    if namespace is None:
        return prefix
    path = path_of(namespace)
    return "" if path is None else f"{path}/{prefix}"
