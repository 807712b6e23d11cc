"""Queue limits and large queues, also when the store is over quota. The transcripts cover other behavior."""

import random
from typing import Any

import msgpack
import pytest

from raftcoord.machine import machine, object_kind
from raftcoord.objects.queue.operations import ALL, Claim, Close, Configure, Get, Nack, Put, Size
from raftcoord.objects.queue.options import Options
from raftcoord.objects.queue.replica import queue
from raftcoord.objects.queue.replica.queue import GET_BYTES_MAX
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import FRAME_BYTES_MAX
from raftcoord.protocol.operation import BATCH_ITEMS_MAX, RESULT_BYTES_MAX, SEQUENCE_MAX, Operation
from raftcoord.protocol.quota import QuotaState, SetFullness
from raftcoord.protocol.sessions import Cancel
from raftcoord.protocol.values import VALUE_BYTES_MAX
from tests.support.machine_harness import Client, Harness, by_leader

Q, DEAD = b"q", b"dead"
MIB = b"v" * VALUE_BYTES_MAX


def fill(client: Client, *values: bytes) -> None:
    """Put more items than fit in one request."""
    for value in values:
        client.send(Put(Q, [value], wait=False))


def test_queue_get_exceeding_frame_size_is_rejected_without_dequeuing(
    harness: Harness, client: Client
) -> None:
    fill(client, *[MIB] * 8)
    assert client.send(Get(Q, 8, wait=False))[0] is Code.TOO_LARGE
    assert harness.ask(Size(Q)) == (Code.OK, 8)
    assert client.send(Get(Q, 7, wait=False)) == (Code.OK, [MIB] * 7)


def test_queue_response_limit_leaves_room_for_msgpack_overhead() -> None:
    item = b"v" * (GET_BYTES_MAX // BATCH_ITEMS_MAX)
    answer = [SEQUENCE_MAX, 0, [0, [item] * BATCH_ITEMS_MAX]]
    assert len(msgpack.packb(answer)) <= FRAME_BYTES_MAX


def test_queue_drain_is_limited_in_items_and_bytes(client: Client) -> None:
    fill(client, *[MIB] * 6)
    assert client.send(Get(Q, ALL)) == (Code.OK, [MIB] * (RESULT_BYTES_MAX // VALUE_BYTES_MAX))
    assert client.send(Get(Q, ALL)) == (Code.OK, [MIB] * 2)
    client.send(Put(Q, [b"v"] * BATCH_ITEMS_MAX))
    fill(client, b"w")
    for values in ([b"v"] * BATCH_ITEMS_MAX, [b"w"], []):
        assert client.send(Get(Q, ALL)) == (Code.OK, values)


def test_oversized_waiting_get_fails_without_dequeuing(harness: Harness) -> None:
    greedy, modest = harness.open(), harness.open()
    greedy.send(Get(Q, 8))
    modest.send(Get(Q, 1))
    fill(harness.open(), *[MIB] * 8)
    first, second = harness.take_completed()
    assert first[:3] == (greedy.session, 1, Code.TOO_LARGE)
    assert second == (modest.session, 1, Code.OK, [MIB])
    assert harness.ask(Size(Q)) == (Code.OK, 7)


def test_requeued_items_count_toward_response_size_limit(harness: Harness, client: Client) -> None:
    fill(client, *[MIB] * 9)
    for fence in [client.send(Claim(Q))[1][0] for _ in range(9)]:
        client.send(Nack(Q, fence, 0))
    harness.restore()
    assert client.send(Get(Q, 9, wait=False))[0] is Code.TOO_LARGE
    assert len(client.send(Get(Q, ALL))[1]) == RESULT_BYTES_MAX // VALUE_BYTES_MAX


def test_queue_accepts_largest_item_with_longest_deduplication_key(harness: Harness, client: Client) -> None:
    assert client.send(Put(Q, [MIB], delay_ms=1, key=b"k" * 512, wait=False)) == (Code.OK, 1)
    harness.restore()
    harness.let_pass(1)
    assert client.send(Get(Q, 1, wait=False)) == (Code.OK, [MIB])


def test_queue_item_limit_applies_regardless_of_maxsize(
    harness: Harness, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue, "QUEUE_ITEMS_MAX", 2)
    assert client.send(Put(Q, [b"1", b"2"], wait=False)) == (Code.OK, 2)
    assert client.send(Put(Q, [b"3"], Options(maxsize=9), wait=False)) == (Code.FULL, None)
    assert client.send(Put(Q, [b"3"])) == (Code.WAITING, None)
    assert client.send(Get(Q, 1, wait=False)) == (Code.OK, [b"1"])
    assert harness.take_completed() == [(client.session, 3, Code.OK, 2)]


def test_item_is_redelivered_when_dead_letter_queue_cannot_be_created(
    harness: Harness, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.send(Put(Q, [b"item"], Options(retry_delay_ms=0, deliveries_max=1, dead_letters=DEAD)))
    monkeypatch.setattr(object_kind, "OBJECTS_PER_KIND_MAX", 1)
    client.send(Nack(Q, client.send(Claim(Q))[1][0]))
    worker = harness.open()
    assert worker.send(Claim(Q))[1][1:] == [b"item", 2]
    harness.expire(worker)
    assert client.send(Claim(Q))[1][1:] == [b"item", 3]


def test_dead_letter_option_requires_deliveries_max(harness: Harness, client: Client) -> None:
    named = Options(dead_letters=DEAD)
    client.send(Put(Q, [b"one"]))
    assert client.send(Claim(Q, named, wait=False))[0] is Code.OK  # as in release 0.1.0
    client.send(Close(Q))
    harness.apply(by_leader(RaiseVersion(2, "0.2.0")))
    refused = Code.CONFLICT, ["deliveries_max", 0]
    for operation in (Put(Q, [b"one"], named), Get(Q, 1, named), Claim(Q, named)):
        assert client.send(operation) == refused
    assert harness.machine.counts()["queues"] == 0
    client.send(Put(Q, [b"one"], Options(dead_letters=DEAD, yields=True)))
    assert client.send(Claim(Q, named)) == refused
    client.send(Configure(Q, Options(deliveries_max=1)))
    assert client.send(Claim(Q, named))[0] is Code.OK


def test_delayed_items_due_together_become_ready_in_order_across_batches(
    harness: Harness, client: Client
) -> None:
    values = [b"%d" % number for number in range(2 * BATCH_ITEMS_MAX)]
    for begin in range(0, len(values), BATCH_ITEMS_MAX):
        client.send(Put(Q, values[begin : begin + BATCH_ITEMS_MAX], delay_ms=50, wait=False))
    harness.restore()
    harness.let_pass(49)
    assert client.send(Get(Q, ALL))[1] == []
    taken: list[bytes] = []
    harness.now_ms += 1
    while taken[-1:] != values[-1:]:
        items = client.send(Get(Q, ALL))[1]  # each batch first makes some of them available
        assert 0 < len(items) <= machine.EXPIRIES_PER_BATCH_MAX
        taken += items
    assert taken == values
    assert harness.machine.next_deadline_ms() is None


@pytest.mark.parametrize("fullness", [QuotaState.FULL, QuotaState.OVERFULL])
def test_full_store_allows_nack_but_not_queue_option_changes(
    harness: Harness, client: Client, fullness: QuotaState
) -> None:
    client.send(Put(Q, [b"item"], wait=False))
    harness.apply(by_leader(SetFullness(fullness)))
    code, (fence, _, _) = client.send(Claim(Q, Options(deliveries_max=1), wait=False))
    assert code is Code.OK
    assert client.send(Nack(Q, fence, 5)) == (Code.OK, None)
    harness.let_pass(5)
    assert client.send(Get(Q, 1, Options(maxsize=3), wait=False)) == (Code.OK, [b"item"])
    assert client.send(Configure(Q, Options(maxsize=3))) == (Code.STORE_FULL, None)
    harness.expire(client)
    assert harness.open().send(Close(Q)) == (Code.OK, True)


@pytest.mark.parametrize("seed", range(20))
def test_queue_never_blocks_consumers_and_producers_at_once(harness: Harness, seed: int) -> None:
    rng = random.Random(seed)
    clients = [harness.open() for _ in range(6)]
    waits: dict[tuple[int, int], Operation[Any]] = {}
    for _ in range(300):
        client, count, chance = rng.choice(clients), rng.randint(1, 5), rng.random()
        operation: Operation[Any] = Put(Q, [b"v"] * count)
        if chance < 0.45:
            operation = Get(Q, count)
        elif chance < 0.55:
            operation = Configure(Q, Options(maxsize=rng.randint(1, 7)))
        own = [sequence for session, sequence in waits if session == client.session]
        if 0.55 <= chance < 0.65 and own:
            operation = Cancel(rng.choice(own))
            del waits[client.session, operation.target]
        if client.send(operation)[0] is Code.WAITING:
            waits[client.session, client.sequence] = operation
        for session, sequence, _, _ in harness.take_completed():
            del waits[session, sequence]
        assert len({type(wait) for wait in waits.values()}) <= 1, waits
