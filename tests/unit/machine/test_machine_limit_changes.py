"""Rate limits whose clients pass different limits."""

import random

import pytest

from raftcoord.machine import context
from raftcoord.objects.limit.operations import GiveBack, Take, Until
from raftcoord.objects.variable.operations import LIMIT_MAX, Reserve
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import TTL_MS_MAX
from tests.support.machine_harness import Client, Harness, by_leader

HOUR_MS = 3_600_000


def client_at(harness: Harness, version: int) -> Client:
    harness.apply(by_leader(RaiseVersion(version, f"0.{version}.0")))
    return harness.open()


def takes(client: Client, limit: int, cost: int = 1, per_ms: int = HOUR_MS) -> bool:
    take = Take(b"api", limit, per_ms, cost, 0, wait=False)
    return client.send(take, acked=client.sequence)[0] == Code.OK


@pytest.mark.parametrize(("version", "permits"), [(3, 152), (4, 100)])
def test_alternating_rate_limits_stay_within_larger_limit(
    harness: Harness, version: int, permits: int
) -> None:
    client = client_at(harness, version)
    assert sum(takes(client, limit) for limit in (100, 100, 100, 10) * 50) == permits


@pytest.mark.parametrize("seed", range(5))
def test_mixed_rate_limits_stay_within_largest_burst_and_fastest_rate(harness: Harness, seed: int) -> None:
    client, rng = client_at(harness, 4), random.Random(seed)
    options = [(rng.randint(1, 30), rng.randint(500, 5000)) for _ in range(3)]
    burst, rate = max(limit for limit, _ in options), max(limit / per_ms for limit, per_ms in options)
    level = 0.0  # of a bucket with that burst and rate
    for _ in range(200):
        elapsed_ms, (limit, per_ms) = rng.choice((0, 0, 7, 90)), rng.choice(options)
        harness.let_pass(elapsed_ms)
        cost = rng.randint(1, limit)
        level = max(0, level - elapsed_ms * rate) + cost * takes(client, limit, cost, per_ms)
        assert level <= burst + 0.01


def test_permits_beyond_lowered_rate_limit_refill_at_old_rate(harness: Harness) -> None:
    client = client_at(harness, 4)
    assert takes(client, 100, cost=100)
    wait_ms = HOUR_MS * 90 // 100 + HOUR_MS // 10
    assert harness.ask(Until(b"api", 10, HOUR_MS, 1)) == (Code.OK, wait_ms)
    assert not takes(client, 10)
    harness.restore()
    assert harness.ask(Until(b"api", 100, HOUR_MS, 1)) == (Code.OK, HOUR_MS // 100)
    harness.let_pass(wait_ms - 1)
    assert not takes(client, 10)
    harness.let_pass(1)
    assert [takes(client, 10), takes(client, 10)] == [True, False]


def test_rate_limit_waiter_pays_full_cost_after_bucket_shrinks(harness: Harness) -> None:
    client = client_at(harness, 4)
    assert takes(client, 100, cost=100)
    assert client.send(Take(b"api", 100, HOUR_MS, 50, TTL_MS_MAX))[0] == Code.WAITING
    assert not takes(client, 10)
    harness.let_pass(2 * HOUR_MS)
    assert [code for _, _, code, _ in harness.take_completed()] == [Code.OK]
    assert [takes(client, 100, cost=51), takes(client, 100, cost=50)] == [False, True]


def test_returning_permits_does_not_cancel_rate_limit_overdraft(harness: Harness) -> None:
    client = client_at(harness, 4)
    assert takes(client, 100, cost=90)
    _, until_us = client.send(Take(b"api", 100, HOUR_MS, 10, 0, wait=False))
    assert not takes(client, 2)
    client.send(GiveBack(b"api", 10, until_us))
    assert not takes(client, 100, cost=11)


def test_extreme_rate_limits_survive_snapshot(harness: Harness) -> None:
    client = client_at(harness, 4)
    assert takes(client, LIMIT_MAX, LIMIT_MAX, TTL_MS_MAX)
    assert not takes(client, 1, 1, TTL_MS_MAX)
    harness.restore()
    assert harness.ask(Until(b"api", 1, TTL_MS_MAX, 1))[1] <= 2 * TTL_MS_MAX


def test_partly_returned_overdraft_admits_nothing_beyond_lowered_rate_limit(harness: Harness) -> None:
    client = client_at(harness, 4)
    untils_us = [client.send(Take(b"api", 100, HOUR_MS, 10, 0, wait=False))[1] for _ in range(10)]
    assert not takes(client, 10)
    for until_us in untils_us[-2:]:
        client.send(GiveBack(b"api", 10, until_us))
    assert not takes(client, 10), "80 permits are still taken"


def test_served_reservations_stop_counting_against_the_wait_queue_bound(harness: Harness) -> None:
    """A restored replica recounts them, so a wrong count would make replicas diverge at the bound."""

    def counted() -> int:
        return int(harness.machine._context.kinds["limits"].table[b"api"].buckets[0].reservations)

    client = client_at(harness, 7)
    for _ in range(5):
        client.send(Reserve(b"api", 1, 1000, 1, HOUR_MS))
    queued = counted()
    harness.let_pass(2000)
    live = counted()
    harness.restore()
    assert live == counted() < queued


def test_rate_limit_refuses_a_waiter_beyond_the_wait_queue_bound(harness, monkeypatch):
    monkeypatch.setattr(context, "WAIT_QUEUE_LENGTH_MAX", 2)
    client = client_at(harness, 10)
    codes = [Code.OK, Code.WAITING, Code.WAITING, Code.LIMIT]
    assert [client.send(Take(b"api", 1, HOUR_MS, 1, 9 * HOUR_MS))[0] for _ in codes] == codes
