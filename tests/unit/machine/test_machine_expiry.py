"""Expiry: due deadlines fire in order at the start of a batch, however often the machine was restored."""

import random
import sys
from collections import defaultdict

import pytest

from raftcoord.machine import machine, sorted_list
from raftcoord.machine.context import Context
from raftcoord.machine.deadlines import Deadlines
from raftcoord.objects.variable.operations import Add, Get, Set
from raftcoord.objects.variable.state import Variables
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import TTL_MS_MAX
from raftcoord.protocol.requests import TIME_MS_MAX
from tests.support.machine_harness import Client, Harness

V = b"\x01"
UNSET = (Code.UNSET, None)


def test_expiries_per_batch_are_limited_and_continue_in_next_batch(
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


def test_ttl_counts_from_cluster_time_when_batch_timestamp_is_older(harness: Harness, client: Client) -> None:
    harness.let_pass(1000)
    harness.now_ms = 0
    client.send(Set(b"v", V, ttl_ms=10))
    assert harness.machine.next_deadline_ms() == 1010


def test_add_does_not_extend_ttl_of_overdue_variable(
    harness: Harness, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine, "EXPIRIES_PER_BATCH_MAX", 1)
    for name in (b"a", b"b"):
        client.send(Set(name, V, ttl_ms=10))
    harness.now_ms = 10
    assert client.send(Add(b"b", V))[0] is Code.OK  # this batch only had room to expire the other variable
    harness.let_pass(1)
    assert harness.ask(Get(b"b", wait=False)) == UNSET


def test_maximum_time_and_ttl_survive_snapshot(harness: Harness) -> None:
    harness.now_ms = TIME_MS_MAX
    harness.open().send(Set(b"v", V, ttl_ms=TTL_MS_MAX))
    harness.restore()
    assert harness.machine.next_deadline_ms() == TIME_MS_MAX + TTL_MS_MAX


@pytest.mark.parametrize("seed", range(20))
def test_deadline_index_matches_sorted_dict_model(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sorted_list, "BLOCK_VALUES_MAX", 2)
    rng = random.Random(seed)
    kind = Variables(Context())
    held = Deadlines(defaultdict(int))
    model: dict[bytes, tuple[int, int]] = {}
    for number in range(400):
        name = b"%d" % rng.randrange(8)
        chance = rng.random()
        if chance < 0.6:
            model[name] = (rng.randrange(100), number)
            held.set(kind, name, *model[name])
        elif chance < 0.8:
            model.pop(name, None)
            held.clear(kind, name)
        else:
            now_ms = rng.randrange(100)
            due = []
            while (taken := held.pop_due(now_ms)) is not None:
                assert taken[0] is kind
                due.append(taken[1])
            expected = sorted((when, one) for one, when in model.items() if when[0] <= now_ms)
            assert due == [one for _, one in expected]
            for one in due:
                del model[one]
        assert held.next_ms() == min((when for when, _ in model.values()), default=None)


@pytest.mark.parametrize("change", ["postponed", "cleared"])
def test_expiry_cost_is_independent_of_postponed_or_cleared_deadlines(change: str) -> None:
    kind, held = Variables(Context()), Deadlines(defaultdict(int))
    for number in range(5000):
        held.set(kind, b"%d" % number, 100 + number, number)
    for number in range(1, 5000):
        if change == "postponed":
            held.set(kind, b"%d" % number, 10_000 + number, number)
        else:
            held.clear(kind, b"%d" % number)
    calls = []
    previous = sys.getprofile()
    sys.setprofile(lambda *event: calls.append(event[1]))
    try:
        taken, next_ms = held.pop_due(100), held.next_ms()
    finally:
        sys.setprofile(previous)
    assert (taken, next_ms) == ((kind, b"0"), 10_001 if change == "postponed" else None)
    assert len(calls) < 100
