"""The change history behind prefix watches, against a list of all changes."""

import random
from collections import deque

import pytest

from raftcoord.objects.variable import history
from raftcoord.objects.variable.history import RecentChanges
from raftcoord.protocol.values import pack_name

KEPT = 5


@pytest.fixture
def recent(monkeypatch: pytest.MonkeyPatch) -> RecentChanges:
    monkeypatch.setattr(history, "CHANGES_MAX", KEPT)
    monkeypatch.setattr(history, "WATCHED_PREFIXES_MAX", 3)
    return RecentChanges()


def write(recent: RecentChanges, name: str, numbers: range) -> None:
    for number in numbers:
        recent.record(number, pack_name(name))


def test_change_history_keeps_only_newest_changes_for_unwatched_prefix(recent: RecentChanges) -> None:
    write(recent, "a/1", range(1, 11))
    assert recent.names_since(5, None, "a/") is None
    assert recent.names_since(6, None, "a/") == {pack_name("a/1"): 10}


@pytest.mark.parametrize("is_other_watched", [False, True])
def test_unrelated_writes_never_force_prefix_watch_resync(
    recent: RecentChanges, is_other_watched: bool
) -> None:
    write(recent, "other/1", range(1, 4))
    assert recent.names_since(1, None, "a/") == {}
    if is_other_watched:
        recent.names_since(3, None, "other/")
    write(recent, "other/1", range(4, 100))
    assert recent.names_since(1, None, "a/") == {}


def test_slow_prefix_watcher_gets_change_evicted_from_global_history(recent: RecentChanges) -> None:
    assert recent.names_since(0, None, "a/") == {}
    write(recent, "a/1", range(1, 2))
    write(recent, "other/1", range(2, 100))
    assert recent.names_since(0, None, "a/") == {pack_name("a/1"): 1}


def test_prefix_watch_renewal_does_not_scan_global_history(recent: RecentChanges) -> None:
    assert recent.names_since(0, None, "a/") == {}
    recent._changes = deque([(1, pack_name("a/found only by a scan"))])
    assert recent.names_since(0, None, "a/") == {}


@pytest.mark.parametrize("seed", range(20))
def test_change_history_returns_complete_result_or_requires_resync(recent: RecentChanges, seed: int) -> None:
    rng = random.Random(seed)
    names: list[str] = []  # change n is at index n - 1
    restored_at = 0
    for _ in range(500):
        prefix = rng.choice(["a/", "a/b/", "b/", "ba/", "c/"])
        if rng.random() < 0.02:
            names.append(f"{prefix}in a snapshot")
            restored_at = len(names)
            recent.reset(restored_at)
        elif rng.random() < 0.5:
            names.append(f"{prefix}{rng.randrange(3)}")
            recent.record(len(names), pack_name(names[-1]))
        else:
            seen = max(0, len(names) - rng.randrange(15))
            after = enumerate(names[seen:], seen + 1)
            expected = {pack_name(name): number for number, name in after if name.startswith(prefix)}
            found = recent.names_since(seen, None, prefix)
            if found is None:
                assert seen < restored_at or seen <= len(names) - KEPT
            else:
                assert list(found.items()) == sorted(expected.items(), key=lambda item: -item[1])
        assert len(recent._watched) <= 3
        assert sum(len(each.changes) for each in recent._watched.values()) <= KEPT
