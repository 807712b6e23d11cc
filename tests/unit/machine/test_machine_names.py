"""Listing names by prefix: the sorted name table and pagination."""

import random
from collections import deque
from collections.abc import Iterator
from typing import Any

import pytest

from raftcoord.machine import bulk_index, table
from raftcoord.machine import sorted_list as runs_module
from raftcoord.machine.outcome import BEHIND
from raftcoord.machine.sorted_list import SortedList
from raftcoord.machine.table import Table
from raftcoord.objects.event import operations as event
from raftcoord.objects.lock import operations as lock
from raftcoord.objects.store.operations import Changes, List
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.values import pack_name, pack_value, unpack_value
from tests.support.machine_harness import Client, Harness, by_leader

VALUE = pack_value("x")


def page(harness: Harness, *fields: Any, count: int = 100, kind: str = "", values: bool = False) -> Any:
    code, payload = harness.ask(List(fields[0] or None, fields[1], fields[2] or None, kind, count, values))
    assert code == Code.OK
    return payload


def listed(
    harness: Harness, prefix: str = "", namespace: str | None = None, count: int = 3
) -> Iterator[tuple[str, Any]]:
    after: bytes | None = b""
    packed = None if namespace is None else pack_name(namespace)
    while after is not None:
        _, after, entries = page(harness, packed, prefix, after, count=count)
        for name, kind, *_ in entries:
            yield kind, unpack_value(name)


@pytest.mark.parametrize("seed", range(5))
def test_name_table_keeps_names_sorted_under_random_changes(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runs_module, "BLOCK_VALUES_MAX", 6)
    monkeypatch.setattr(table, "NEW_NAMES_MAX", 4)
    monkeypatch.setattr(table, "SORTED_AT_ONCE_MAX", 5)
    rng = random.Random(seed)
    names: Table[int] = Table()
    for step in range(600):
        name = rng.randbytes(rng.choice((1, 2)))
        if name in names and rng.random() < 0.7:
            assert names.pop(name) is not None if rng.random() < 0.5 else names.__delitem__(name) is None
        else:
            names[name] = step
        if step > 200 and rng.random() < 0.1:
            while (runs := names.sorted_names()) is None:
                pass
            for length in (1, 2):
                begin = rng.randbytes(rng.randrange(3))
                run = runs.get(length, SortedList[bytes]())
                expected = sorted(one for one in names if len(one) == length and one >= begin)
                assert list(run.values_from(begin)) == expected


def fill(client: Client, names: list[Any]) -> None:
    for name in names:
        client.send(variable.Set(pack_name(name), VALUE))


NAMES = [
    *("b", "a/2", "a/10", "a/1", "a", "a/", "ab", "é/1", "x" * 31, "x" * 32, "x" * 33, "x" * 254, "x" * 300),
    *(5, 70000, -1, b"a/1", ("a", 1), (7, "a/1"), ("n", "a/1"), ("n", "a/22"), ("n", "b" * 9), ("n", 3)),
    *(("n", "a/" + "y" * length) for length in (1, 5, 6, 9, 10, 11, 40, 251, 260)),
    *(("m", "a/1"), ("n", ("a/", 1))),
]


@pytest.mark.parametrize("count", [1, 2, 5, 100])
def test_paginated_listing_returns_each_name_once_in_order(harness: Harness, count: int) -> None:
    fill(harness.open(), NAMES)
    texts = sorted(name for name in NAMES if isinstance(name, str))
    found = [name for _, name in listed(harness, count=count)]
    assert found[: len(texts)] == texts
    assert len(found) == len(NAMES)
    assert set(found) == set(NAMES)
    assert [name for _, name in listed(harness, "a/", count=count)] == ["a/", "a/1", "a/10", "a/2"]
    assert [name for _, name in listed(harness, "none/", count=count)] == []


@pytest.mark.parametrize("count", [1, 2, 5, 100])
def test_listing_is_scoped_to_namespace(harness: Harness, count: int) -> None:
    fill(harness.open(), NAMES)
    own = [name for name in NAMES if isinstance(name, tuple) and name[0] == "n"]
    texts = sorted(name[1] for name in own if isinstance(name[1], str))
    found = [name[1] for _, name in listed(harness, namespace="n", count=count)]
    assert found[: len(texts)] == texts
    assert sorted(map(repr, found)) == sorted(repr(name[1]) for name in own)
    with_prefix = [name[1] for _, name in listed(harness, "a/", namespace="n", count=count)]
    assert with_prefix == [text for text in texts if text.startswith("a/")]


def test_listing_keeps_all_kinds_of_one_name_on_one_page(harness: Harness, client: Client) -> None:
    fill(client, ["a", "b"])
    client.send(lock.Acquire([pack_name("a")]))
    client.send(event.Set(pack_name("a")))
    found = list(listed(harness, count=1))
    assert found == [("variables", "a"), ("locks", "a"), ("events", "a"), ("variables", "b")]
    _, after, entries = page(harness, None, "", b"", kind="locks")
    assert (after, [entry[:2] for entry in entries]) == (None, [(pack_name("a"), "locks")])
    assert entries[0].holders == [(client.session, "c1")]


def test_listing_omits_nonexistent_objects_with_waiters(harness: Harness, client: Client) -> None:
    assert client.send(variable.Get(pack_name("a")))[0] == Code.WAITING
    assert client.send(event.Wait(pack_name("a")))[0] == Code.WAITING
    assert list(listed(harness, count=1)) == []


def test_listing_includes_values_only_on_request(harness: Harness, client: Client) -> None:
    _, revision = client.send(variable.Set(pack_name("a"), VALUE, ephemeral=True))
    holders = [(client.session, "c1")]
    _, _, [entry] = page(harness, None, "a", b"")
    assert entry[3:7] == (revision, holders, 0, None)
    number, _, [entry] = page(harness, None, "a", b"", values=True)
    assert entry[3:7] == (revision, holders, 0, VALUE)
    assert number == revision


def test_listing_page_is_shortened_for_large_values(harness: Harness, client: Client) -> None:
    for name in range(5):
        client.send(variable.Set(pack_name(f"v{name}"), pack_value(b"x" * 600_000)))
    _, after, entries = page(harness, None, "", b"", values=True)
    assert (after, len(entries)) == (pack_name("v1"), 2)


def test_listing_tolerates_garbage_cursor(harness: Harness) -> None:
    fill(harness.open(), NAMES)
    rng = random.Random(3)
    for _ in range(300):
        after, prefix = rng.randbytes(rng.randrange(5)), rng.choice(("", "a/", "é"))
        namespace = rng.choice((None, pack_name("n"), rng.randbytes(3)))
        _, last, entries = page(harness, namespace, prefix, after, count=2)
        assert last is None or entries


def restored_with_backlog(monkeypatch: pytest.MonkeyPatch) -> Harness:
    """Return a restored machine with 8 variables, which takes several steps to index."""
    monkeypatch.setattr(bulk_index, "STEP_NAMES_MAX", 3)
    harness = Harness()
    fill(harness.open(), [f"v{number}" for number in range(8)])
    harness.restore()
    return harness


def test_listing_indexes_restored_names_incrementally(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = restored_with_backlog(monkeypatch)
    pages = [page(harness, None, "", None) for _ in range(20)]
    counts = [entries and len(entries) for _, _, entries in pages]
    assert counts[:2] == [None, None]
    assert counts[counts.count(None) :] == [8] * counts.count(8) != []


def test_restored_names_are_indexed_in_background(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = restored_with_backlog(monkeypatch)
    client = harness.open()
    client.send(variable.Delete(pack_name("v0")))
    client.send(variable.Delete(pack_name("v1")))
    fill(client, ["v1"])
    for _ in range(20):
        harness.machine.index_names()
    _, _, entries = page(harness, None, "", None)
    assert [unpack_value(name) for name, *_ in entries] == [f"v{number}" for number in range(1, 8)]


def test_name_index_defers_replayed_names_and_adds_new_names_immediately(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(table, "NEW_NAMES_MAX", 0)
    names: Table[int] = Table()
    names.load({b"a": 1, b"b": 2})
    names[b"c"], names[b"d"] = 3, 4
    del names[b"d"]
    assert not names._sorted_by_length
    assert names.index_backlog()
    names[b"e"] = 5
    assert list(names._sorted_by_length[1]) == list(names) == [b"a", b"b", b"c", b"e"]


def test_recreated_and_deleted_restored_name_leaves_name_index() -> None:
    names: Table[int] = Table()
    names.load({b"a": 1, b"b": 2})
    del names[b"a"]
    names[b"a"] = 3
    assert names.index_backlog()
    del names[b"a"]
    assert [list(run) for run in (names.sorted_names() or {}).values()] == [[b"b"]]


def test_new_names_are_indexed_before_first_listing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "NEW_NAMES_MAX", 3)
    monkeypatch.setattr(table, "SORTED_AT_ONCE_MAX", 3)
    harness = Harness()
    fill(harness.open(), [f"v{number}" for number in range(50)])
    assert len(page(harness, None, "", None)[2]) == 50


def test_prefix_changes_return_latest_change_per_variable(harness: Harness, client: Client) -> None:
    fill(client, ["a/1", "a/2", "b/1", "a/1"])
    start = harness.machine._context.number
    client.send(variable.Delete(pack_name("a/2")))
    fill(client, ["a/1", "b/1", "a/1", "ba/1"])

    def changes(seen: int) -> Any:
        code, payload = harness.ask(Changes(None, "a/", seen))
        assert code == Code.OK
        return payload

    number, found = changes(start)
    assert number == start + 5
    assert found == [[pack_name("a/2"), None, start + 1], [pack_name("a/1"), VALUE, start + 4]]
    assert changes(number) == [number, []]
    assert harness.machine.follower_query(Changes(None, "a/", number)) is None
    assert harness.machine.follower_query(Changes(None, "a/", number + 1)) is BEHIND
    harness.restore()
    assert changes(start) == [number, None]
    assert changes(number) == [number, []]


@pytest.mark.parametrize("replica_lag", [0, 1])
def test_waiting_prefix_watch_survives_global_history_overflow(
    harness: Harness, client: Client, replica_lag: int
) -> None:
    harness.machine._context.kinds["variables"].recent._changes = deque(maxlen=2)  # type: ignore[attr-defined]
    poll = Changes(None, "a/", harness.machine._context.number + replica_lag)
    assert harness.machine.follower_query(poll) is (BEHIND if replica_lag else None)
    fill(client, ["b/1"] * 5)
    assert harness.machine.follower_query(poll) is None


def test_prefix_changes_require_cluster_version_2() -> None:
    assert Harness().ask(Changes(None, "a/", 0))[0] == Code.UPGRADE_NEEDED


@pytest.fixture
def harness() -> Harness:
    harness = Harness()
    harness.apply(by_leader(RaiseVersion(2, "0.2.0")))
    return harness
