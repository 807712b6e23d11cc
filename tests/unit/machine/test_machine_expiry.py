"""Expiry: due deadlines fire in order at the start of a batch, however often the machine was restored."""

from __future__ import annotations

import random
from itertools import pairwise

import pytest
from machine_harness import Client, Harness

from raftcoord.machine import deadlines, machine
from raftcoord.machine.context import Context
from raftcoord.machine.deadlines import Deadlines
from raftcoord.objects.variable.operations import Add, Get, Set
from raftcoord.objects.variable.state import Variables
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import TTL_MS_MAX
from raftcoord.protocol.requests import TIME_MS_MAX

V = b"\x01"
UNSET = (Code.UNSET, None)


def test_so_much_expires_in_one_batch_and_the_rest_in_the_next(
    harness: Harness, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine, "EXPIRIES_PER_BATCH_MAX", 2)
    for number in range(5):
        client.send(Set(b"%d" % number, V, ttl_ms=10 + number))
    harness.let_pass(1000)
    assert harness.machine.counts()["variables"] == 3
    assert harness.machine.next_deadline_ms() == 12
    harness.restore()
    harness.let_pass(0)
    harness.let_pass(0)
    assert harness.machine.counts()["variables"] == 0


def test_a_batch_with_an_older_stamp_neither_expires_nor_gives_more_time(
    harness: Harness, client: Client
) -> None:
    harness.let_pass(1000)
    harness.now_ms = 0
    client.send(Set(b"v", V, ttl_ms=10))
    assert harness.machine.next_deadline_ms() == 1010


def test_an_add_does_not_save_what_is_due_and_not_gone_yet(
    harness: Harness, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine, "EXPIRIES_PER_BATCH_MAX", 1)
    for name in (b"a", b"b"):
        client.send(Set(name, V, ttl_ms=10))
    harness.now_ms = 10
    assert client.send(Add(b"b", V))[0] is Code.OK  # this batch only had room to expire the other variable
    harness.let_pass(1)
    assert harness.ask(Get(b"b", wait=False)) == UNSET


def test_the_largest_times_fit(harness: Harness) -> None:
    harness.now_ms = TIME_MS_MAX
    harness.open().send(Set(b"v", V, ttl_ms=TTL_MS_MAX))
    harness.restore()
    assert harness.machine.next_deadline_ms() == TIME_MS_MAX + TTL_MS_MAX


def test_deadlines_that_were_moved_do_not_pile_up(
    harness: Harness, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deadlines, "_STALE_MAX", 10)
    for number in range(200):
        client.send(Set(b"%d" % (number % 3), V, ttl_ms=1000 - number))
    held = harness.machine._context.deadlines
    assert len(held._heap) + len(held._old_heap) <= 2 * (2 * 3 + 10)
    assert harness.machine.next_deadline_ms() == 801


@pytest.mark.parametrize("seed", range(20))
def test_the_heap_is_as_good_as_looking_at_all(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deadlines, "_STALE_MAX", 2)
    rng = random.Random(seed)
    kind = Variables(Context())
    heap = Deadlines()
    all_of_them: dict[bytes, tuple[int, int]] = {}
    for number in range(400):
        name = b"%d" % rng.randrange(8)
        chance = rng.random()
        if chance < 0.6:
            all_of_them[name] = (rng.randrange(100), number)
            heap.set(kind, name, *all_of_them[name])
        elif chance < 0.8:
            all_of_them.pop(name, None)
            heap.clear(kind, name)
        else:
            now_ms = rng.randrange(100)
            due = []
            while (taken := heap.pop_due(now_ms)) is not None:
                assert taken[0] is kind
                due.append(taken[1])
            expected = sorted((when, one) for one, when in all_of_them.items() if when[0] <= now_ms)
            assert due == [one for _, one in expected]
            for one in due:
                del all_of_them[one]
        assert heap.next_ms() == min((when for when, _ in all_of_them.values()), default=None)


def test_no_change_goes_through_all_deadlines(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deadlines, "_STALE_MAX", 10)
    kind, heap = Variables(Context()), Deadlines()
    for number in range(1000):
        heap.set(kind, b"%d" % number, 5000 + number, number)
    sizes = []
    for _ in range(5000):
        heap.set(kind, b"short", 100, 1)
        heap.clear(kind, b"short")
        sizes.append(len(heap._old_heap))
    assert max(sizes) > 1000, "the test never forced stale entries to be dropped"
    assert min(sizes) == 0
    assert all(after > before - 5 for before, after in pairwise(sizes))
    assert heap.next_ms() == 5000


def test_a_deadline_that_is_postponed_again_and_again_is_held_once() -> None:
    kind, heap = Variables(Context()), Deadlines()
    for number in range(5000):
        heap.set(kind, b"%d" % (number % 10), 100 + number, number)
    assert len(heap._heap) == 10
    assert heap.next_ms() == 100 + 4990
