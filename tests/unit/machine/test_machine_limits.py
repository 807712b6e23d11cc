"""Rate limits shared by clients of two releases, and across a cluster upgrade."""

import pytest

from raftcoord.objects.limit.operations import Take, Until
from raftcoord.objects.variable.operations import Delete, Get, Reserve, Set
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.values import pack_value
from tests.support.machine_harness import Client, Harness, by_leader

API = b"\xa3api"
HOUR_MS = 3_600_000


def harness_of(version: int) -> Harness:
    harness = Harness()
    raise_to(harness, version)
    return harness


def raise_to(harness: Harness, version: int) -> None:
    harness.apply(by_leader(RaiseVersion(version, f"0.{version}.0")))


def take(client: Client, cost: int = 1, wait_ms_max: int = HOUR_MS) -> tuple[Code, object]:
    """Take permits from a limit of 2 per second."""
    return client.send(Take(API, 2, 1000, cost, wait_ms_max, wait=wait_ms_max > 0))


def reserve(client: Client, cost: int = 1, wait_ms_max: int = HOUR_MS) -> tuple[Code, object]:
    """Take permits as release 0.2.0 does."""
    return client.send(Reserve(API, 2, 1000, cost, wait_ms_max))


def test_legacy_and_new_rate_limit_clients_share_wait_queue() -> None:
    harness = harness_of(3)
    new, old = harness.open(), harness.open()
    assert take(new, 2)[0] == Code.OK
    assert [take(new)[0], reserve(old), take(new)[0], reserve(old)] == [
        Code.WAITING,
        (Code.OK, [1000, 0]),
        Code.WAITING,
        (Code.OK, [2000, 0]),
    ]
    harness.restore()
    times = []
    for _ in range(50):
        harness.let_pass(100)
        times += [harness.now_ms] * len(harness.completed)
        harness.completed.clear()
    assert times == [500, 1500]
    assert harness.machine.counts()["limits"] == 0


def test_legacy_rate_limit_client_does_not_starve_new_client() -> None:
    harness = harness_of(3)
    new, old = harness.open(), harness.open()
    taken, free_at_ms = 0, 0
    for _ in range(200):
        harness.let_pass(50)
        if harness.now_ms >= free_at_ms:
            code, answer = reserve(old)
            assert code == Code.OK
            assert isinstance(answer, list)
            free_at_ms = harness.now_ms + answer[0]
        if not new.harness.machine.counts()["waiters"]:
            taken += take(new)[0] == Code.OK
    taken += len(harness.completed)
    assert 8 <= taken <= 12  # out of 20 in 10 s


def test_rate_limit_keeps_used_permits_across_version_upgrade() -> None:
    harness = harness_of(2)
    client = harness.open()
    assert reserve(client, 2) == (Code.OK, [0, 2])
    assert client.send(Get(API, wait=False))[0] == Code.OK
    raise_to(harness, 3)
    assert harness.machine.query(Until(API, 2, 1000, 1)) == (Code.OK, 500)
    assert take(client, wait_ms_max=0) == (Code.HELD, 500)
    assert client.send(Get(API, wait=False)) == (Code.UNSET, None)


@pytest.mark.parametrize("ttl_ms", [0, 100])
def test_rate_limit_is_independent_of_variable_with_same_name(ttl_ms: int) -> None:
    harness = harness_of(3)
    client = harness.open()
    client.send(Set(API, pack_value(100), ttl_ms))
    assert take(client, 2)[0] == reserve(client, 0)[0] == Code.OK
    assert client.send(Get(API, wait=False))[1][0] == pack_value(100)
    client.send(Delete(API))
    assert take(client, wait_ms_max=0) == (Code.HELD, 500)


def test_legacy_rate_limit_reservation_survives_session_expiry() -> None:
    harness = harness_of(3)
    new, old = harness.open(), harness.open()
    assert take(new, 2)[0] == Code.OK
    assert reserve(old) == (Code.OK, [500, 0])
    assert take(new)[0] == Code.WAITING
    harness.expire(old)
    harness.restore()
    harness.let_pass(999)
    assert harness.completed == []
    harness.let_pass(1)
    assert [code for _, _, code, _ in harness.completed] == [Code.OK]


def test_flapping_rate_limit_neither_gains_nor_loses_permits() -> None:
    harness = harness_of(3)
    client = harness.open()
    assert take(client, 2)[0] == Code.OK
    for _ in range(1000):
        client.send(Take(API, 7, 900, 1, 0, wait=False))
        client.send(Take(API, 2, 1000, 1, 0, wait=False))
    code, wait_ms = take(client, wait_ms_max=0)
    assert code == Code.HELD
    assert wait_ms == 500
