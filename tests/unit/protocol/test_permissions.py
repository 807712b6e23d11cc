"""Token permissions: every operation against every kind of permission."""

from typing import Any, ClassVar

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import Struct

from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.operation import Key, Name, Needs, Operation, WriteOperation
from raftcoord.protocol.permissions import (
    ALL_PERMISSIONS,
    MissingPermission,
    Permissions,
    check_pattern,
    path_of,
    prefix_path,
    required_permissions,
)
from raftcoord.protocol.values import pack_name
from tests.support.required_permissions import NEEDED, A, B

PERMISSIONS = {
    "nothing": Permissions(),
    "admin only": Permissions(admin=True),
    "read the name": Permissions(reads=("a/1",)),
    "write the name": Permissions(writes=("a/1",)),
    "read the prefix": Permissions(reads=("a/",)),
    "write the prefix": Permissions(writes=("a/",)),
    "write both": Permissions(writes=("a/", "b/2")),
    "read everything": Permissions(reads=("*",)),
    "write everything": Permissions(writes=("*",)),
    "write others": Permissions(writes=("a", "a/11", "a/1/", "b/", "/", "A/")),
}
PERMITTED = {
    "own": set(PERMISSIONS),
    "r*": {"read everything", "write everything"},
    "r a/1": set(PERMISSIONS) - {"nothing", "admin only", "write others"},
    "r a/": {"read the prefix", "write the prefix", "write both", "read everything", "write everything"},
    "r a/1 b/2": {"write both", "read everything", "write everything"},
    "r b/2 w a/1": {"write both", "write everything"},
    "w a/1": {"write the name", "write the prefix", "write both", "write everything"},
    "w a/1 b/2": {"write both", "write everything"},
}


def test_permission_table_covers_every_client_operation() -> None:
    assert {type(operation) for operation, _ in NEEDED} == Machine(KINDS).requests


@pytest.mark.parametrize(("operation", "needed"), NEEDED, ids=repr)
@pytest.mark.parametrize("rights", PERMISSIONS)
def test_permission_check_matches_table_for_every_operation(
    operation: Operation[Any], needed: str, rights: str
) -> None:
    missing = PERMISSIONS[rights].missing_permission(operation)
    assert (missing is None) == (rights in PERMITTED[needed])
    if missing is not None:  # the error names the permission that is actually missing
        grant = (missing.pattern,)
        more = Permissions(grant, ()) if missing.needs is Needs.READ else Permissions((), grant)
        assert PERMISSIONS[rights].union(more).missing_permission(operation) != missing


@pytest.mark.parametrize("operation", [operation for operation, _ in NEEDED], ids=repr)
def test_cached_permission_check_agrees_with_required_permissions(operation: Operation[Any]) -> None:
    for granted in [*PERMISSIONS.values()] * 2:  # the second pass reads the cache
        missing = (needed for needed in required_permissions(operation) if not granted.permits(needed))
        assert granted.missing_permission(operation) == next(missing, None)


def test_cached_permission_check_follows_a_revocation() -> None:
    granted, operation = Permissions(writes=("a/",)), variable.Set(A, b"v")
    assert granted.missing_permission(operation) is None
    assert granted.without(granted).missing_permission(operation) is not None


def test_operation_class_without_declared_permission_raises_type_error() -> None:
    with pytest.raises(TypeError, match="Forgotten must declare its required permission: set `needs`"):

        class Forgotten(WriteOperation[None], tag=9100):
            name: Name


class Condition(Struct, array_like=True):
    """A read-only part of an operation."""

    needs: ClassVar[Needs] = Needs.READ
    name: Name


class Change(WriteOperation[None], tag=9101):
    """A compound operation."""

    needs: ClassVar[Needs] = Needs.OWN_SESSION
    conditions: list[Condition]
    changes: list[variable.Set | variable.Delete]


class Listing(WriteOperation[None], tag=9102):
    """An operation on all names with a prefix."""

    needs: ClassVar[Needs] = Needs.READ
    namespace: Key | None
    prefix: str

    @property
    def name_prefix(self) -> str:
        return prefix_path(self.namespace, self.prefix)


def test_permission_check_covers_nested_operations() -> None:
    operation = Change([Condition(A)], [variable.Delete(A), variable.Set(B, b"v")])
    assert list(required_permissions(operation)) == [
        MissingPermission(Needs.READ, "a/1"),
        MissingPermission(Needs.WRITE, "a/1"),
        MissingPermission(Needs.WRITE, "b/2"),
    ]


@pytest.mark.parametrize(
    ("namespace", "prefix", "needed"),
    [
        (None, "", "*"),
        (None, "a/", "a/"),
        (None, "a/b", "a/"),
        (None, "a", "*"),
        ("team", "", "team/"),
        ("team", "a/b/c", "team/a/b/"),
        ("team", "a", "team/"),
    ],
)
def test_listing_requires_read_permission_on_whole_prefix(
    namespace: str | None, prefix: str, needed: str
) -> None:
    operation = Listing(None if namespace is None else pack_name(namespace), prefix)
    assert Permissions(reads=(needed,)).missing_permission(operation) is None
    assert Permissions(reads=("a", "team", "a/b", "team/a", "x/")).missing_permission(
        operation
    ) == MissingPermission(Needs.READ, needed)


@pytest.mark.parametrize(
    ("name", "path"),
    [
        ("jobs/1", "jobs/1"),
        (("jobs", "1"), "jobs/1"),
        ((("jobs", b"a"), 5), "jobs/a/5"),
        (7, "7"),
        (b"\xff/a", "\\xff/a"),
    ],
)
def test_packed_name_maps_to_readable_permission_path(name: Any, path: str) -> None:
    assert path_of(pack_name(name)) == path


@pytest.mark.parametrize(
    "packed",
    [
        b"\xd9\x06jobs/1",  # a non-minimal string header, so a different object from "jobs/1"
        pack_name("jobs/1") + b"\x00",
        b"\xc0",
        b"\xc3",
        b"\x80",
        b"\x91\xa1a",
        b"\xa0",
        b"\xa2\xff\xfe",
        b"\xc1\x02" + pack_name("jobs/1"),
        b"*",
    ],
)
def test_non_canonical_name_matches_only_wildcard_permission(packed: bytes) -> None:
    operation = variable.Get(packed)
    assert path_of(packed) is None or packed == b"*"
    assert Permissions(writes=("jobs/", "jobs/1", "a/")).missing_permission(operation) is not None
    assert ALL_PERMISSIONS.missing_permission(operation) is None


@given(st.binary(min_size=1, max_size=64))
def test_arbitrary_name_bytes_cannot_bypass_prefix_permission(packed: bytes) -> None:
    """No bytes sent as a name can cause a crash, or match a permission for other names."""
    operation = variable.Set(packed, b"v")
    missing = Permissions(writes=("secret/",)).missing_permission(operation)
    path = path_of(packed)
    assert (missing is None) == (path is not None and path.startswith("secret/"))
    assert ALL_PERMISSIONS.missing_permission(operation) is None
    if missing is not None:
        missing.message("worker", Permissions()).encode()


def test_permission_error_names_missing_permission_and_grant_command() -> None:
    missing = Permissions().missing_permission(variable.Set(pack_name("web 1/x"), b"v"))
    assert missing is not None
    assert missing.message("worker", Permissions()) == (
        "the token 'worker' may not write 'web 1/x'; an administrator can allow it with "
        "`raftcoord token grant worker --write 'web 1/x'`"
    )
    assert (
        missing.message("", Permissions())
        == "a token is required to write 'web 1/x': set RAFTCOORD_TOKEN or pass token="
    )
    assert MissingPermission(Needs.ADMIN).message("ops", Permissions()) == (
        "the token 'ops' may not administer the cluster; an administrator can allow it with "
        "`raftcoord token grant ops --admin`"
    )
    assert len(MissingPermission(Needs.WRITE, "n" * 500).message("ops", Permissions())) < 200


def test_invalid_permission_pattern_is_rejected_with_hint() -> None:
    for good in ("jobs/", "jobs/1", "*", "a b", "/"):
        assert check_pattern(good) == good
    for bad, hint in (
        ("jobs/*", "use 'jobs/'"),
        ("**", "only valid on its own"),
        ("a*b", "only valid on its own"),
        ("", "use a prefix"),
    ):
        with pytest.raises(ValueError, match=hint):
            check_pattern(bad)


def test_permissions_support_union_and_difference() -> None:
    one, other = Permissions(("a/",), ("b/",)), Permissions(("a/", "c"), (), admin=True)
    assert one.union(other) == Permissions(("a/", "c"), ("b/",), admin=True)
    assert one.union(other).without(one) == Permissions(("c",), (), admin=True)
    assert one.union(other).without(other) == Permissions((), ("b/",))


def test_permission_error_names_the_prefixes_of_a_token_whose_namespace_was_forgotten():
    granted = Permissions(("config/",), ("shop/", "flag"))
    assert MissingPermission(Needs.WRITE, "jobs").message("worker", granted) == (
        "the token 'worker' may not write 'jobs'. Its prefixes are 'shop/': check the client's namespace. "
        "Otherwise, an administrator can allow it with `raftcoord token grant worker --write jobs`"
    )
    assert "'shop/', 'config/'" in MissingPermission(Needs.READ, "jobs").message("worker", granted)
    for missing in MissingPermission(Needs.WRITE, "config/x"), MissingPermission(Needs.ADMIN):
        assert "namespace" not in missing.message("worker", granted)


@pytest.mark.parametrize("length", [1, 60, 100, 500])
def test_permission_error_is_never_cut_inside_its_command(length):
    granted = Permissions(writes=tuple(f"tenant-{number}/" for number in range(1000)))
    text = MissingPermission(Needs.WRITE, "n" * length).message("t" * 64, granted)
    assert len(text) <= 400
    assert "'tenant-0/'" in text
    assert text.count("`") in (0, 2)
