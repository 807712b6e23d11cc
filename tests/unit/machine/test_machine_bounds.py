"""State machine limits and their errors: objects, waiters, and holds per session and per object."""

import random
from collections.abc import Callable
from typing import Any

import pytest

from raftcoord.machine import context, object_kind
from raftcoord.objects.barrier import operations as barrier
from raftcoord.objects.event import operations as event
from raftcoord.objects.latch import operations as latch
from raftcoord.objects.lock import operations as lock
from raftcoord.objects.lock import state as lock_state
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.queue.replica import serving
from raftcoord.objects.semaphore import operations as semaphore
from raftcoord.objects.topic import operations as topic
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation, name_of
from raftcoord.protocol.sessions import Cancel
from tests.support.machine_harness import Client, Harness
from tests.support.random_operations import LOGGED, any_operation, in_order

V = b"\x01"
OfName = Callable[[bytes], Operation[Any]]


def named(of_name: OfName) -> str:
    return name_of(type(of_name(b"n")))


MAKES: list[OfName] = [
    lambda name: variable.Set(name, V),
    lambda name: variable.Set(name, V, ttl_ms=10, ephemeral=True),
    lambda name: variable.Add(name, V),
    lambda name: variable.CompareAndSet(name, None, V),
    lambda name: variable.Swap(name, V, b"m"),
    lambda name: variable.Get(name),
    lambda name: queue.Put(name, [V]),
    lambda name: queue.Get(name, 1),
    queue.Claim,
    lambda name: lock.Acquire([name]),
    lambda name: lock.Acquire([name], shared=True),
    lambda name: event.Set(name),
    lambda name: event.Wait(name),
    lambda name: semaphore.Acquire(name, 1),
    lambda name: topic.Publish(name, 10, 1000, 0, [V]),
    lambda name: topic.Read(name, 0, 1),
    lambda name: latch.CountDown(name, 3, 1),
    lambda name: latch.Wait(name, 3),
    lambda name: barrier.Arrive(name, 3),
    barrier.Break,
]


@pytest.mark.parametrize("make", MAKES, ids=named)
def test_object_count_per_kind_is_limited(
    harness: Harness, client: Client, monkeypatch: pytest.MonkeyPatch, make: OfName
) -> None:
    monkeypatch.setattr(object_kind, "OBJECTS_PER_KIND_MAX", 1)
    assert client.send(make(b"first"))[0] in (Code.OK, Code.WAITING)
    before = harness.machine.counts()
    assert client.send(make(b"second"))[0] is Code.LIMIT
    assert harness.machine.counts() == before | {"answers": before["answers"] + 1}
    harness.restore()


def test_multi_lock_acquire_respects_lock_count_limit(
    harness: Harness, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(object_kind, "OBJECTS_PER_KIND_MAX", 3)
    assert client.send(lock.Acquire([b"a", b"b"], 2))[0] is Code.OK
    assert client.send(lock.Acquire([b"c", b"d"], 2))[0] is Code.LIMIT
    assert client.send(lock.Acquire([b"a", b"c", b"d"], 3))[0] is Code.LIMIT
    assert client.send(lock.Acquire([b"a", b"b", b"c"], 3))[0] is Code.WAITING
    assert client.send(lock.Acquire([b"d"]))[0] is Code.LIMIT
    assert harness.machine.counts()["locks"] == 3
    for _ in range(2):  # existing names can still be shared
        assert client.send(lock.Acquire([b"c"], shared=True))[0] is Code.WAITING


WAITS: list[OfName] = [
    lambda name: variable.Get(name),
    lambda name: variable.Watch(name, 0),
    lambda name: queue.Get(name, 1),
    queue.Claim,
    lambda name: lock.Acquire([name]),
    lambda name: lock.Acquire([name, name + b"2"], 2),
    lambda name: event.Wait(name),
    lambda name: semaphore.Acquire(name, 1),
    lambda name: topic.Read(name, 0, 1),
    lambda name: latch.Wait(name, 3),
    lambda name: barrier.Arrive(name, 9),
]


@pytest.mark.parametrize("wait", WAITS, ids=named)
def test_waiter_count_per_object_is_limited(
    harness: Harness, client: Client, monkeypatch: pytest.MonkeyPatch, wait: OfName
) -> None:
    monkeypatch.setattr(context, "WAITERS_PER_OBJECT_MAX", 1)
    codes = [client.send(wait(b"n"))[0] for _ in range(3)]
    assert codes[1:] in ([Code.WAITING, Code.LIMIT], [Code.LIMIT, Code.LIMIT])
    assert client.repeat(client.sequence, wait(b"n"))[0] is Code.LIMIT
    assert harness.machine.counts()["waiters"] == 1
    other = [client.send(wait(b"other"))[0] for _ in range(2)]
    assert Code.WAITING in other, "a long wait queue on one object must not block waits on another"
    harness.restore()


HOLDS: list[OfName] = [
    lambda name: variable.Set(name, V, ephemeral=True),
    lambda name: queue.Claim(b"q"),
    lambda name: lock.Acquire([name]),
    lambda name: lock.Acquire([name], shared=True),
    lambda name: semaphore.Acquire(name, 1),
]


@pytest.mark.parametrize("hold", HOLDS, ids=named)
def test_session_hold_limit_includes_waits(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, hold: OfName
) -> None:
    monkeypatch.setattr(context, "HOLDS_PER_SESSION_MAX", 3)
    client, other = harness.open(), harness.open()
    other.send(queue.Put(b"q", [b"1", b"2"]))
    client.send(variable.Get(b"unset"))
    codes = [client.send(hold(b"%d" % number))[0] for number in range(3)]
    assert codes == [Code.OK, Code.OK, Code.LIMIT]
    assert other.send(lock.Acquire([b"of another"]))[0] is Code.OK
    client.send(Cancel(1))
    assert client.send(hold(b"3"))[0] in (Code.OK, Code.WAITING)
    harness.restore()
    assert client.send(hold(b"4"))[0] is Code.LIMIT


def test_rewritten_ephemeral_variable_counts_once_toward_hold_limit(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(context, "HOLDS_PER_SESSION_MAX", 2)
    for _ in range(5):
        assert client.send(variable.Set(b"v", V, ephemeral=True))[0] is Code.OK


def test_claim_count_per_queue_is_limited(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serving, "HOLDERS_MAX", 1)
    worker, waiting = harness.open(), harness.open()
    waiting.send(queue.Claim(b"q"))
    worker.send(queue.Claim(b"q"))
    worker.send(queue.Put(b"q", [b"1", b"2"]))
    ((_, _, _, (fence, _, _)),) = harness.take_completed()
    assert worker.send(queue.Claim(b"q"))[0] is Code.LIMIT
    assert waiting.send(queue.Ack(b"q", fence))[0] is Code.OK
    ((session, sequence, _, payload),) = harness.take_completed()
    assert (session, sequence, payload[1:]) == (worker.session, 1, [b"2", 1])


def test_shared_lock_requests_beyond_holder_limit_wait(
    harness: Harness, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lock_state, "HOLDERS_MAX", 2)
    answers = [client.send(lock.Acquire([b"l"], shared=True)) for _ in range(4)]
    assert [code for code, _ in answers] == [Code.OK, Code.OK, Code.WAITING, Code.WAITING]
    assert client.send(lock.Acquire([b"l"], shared=True, wait=False))[0] is Code.HELD
    client.send(lock.Release(answers[0][1][0]))
    assert [done[1] for done in harness.take_completed()] == [3]


@pytest.mark.parametrize("operation", in_order(LOGGED), ids=name_of)
def test_no_operation_creates_object_beyond_object_limit(
    monkeypatch: pytest.MonkeyPatch, operation: type[Operation[Any]]
) -> None:
    monkeypatch.setattr(object_kind, "OBJECTS_PER_KIND_MAX", 0)
    harness, choose = Harness(), random.Random(1).choice
    client = harness.open()
    for _ in range(20):
        client.send(any_operation([operation], choose).made(1))
    counts = harness.machine.counts()
    assert {kind for kind, count in counts.items() if count} <= {"sessions", "answers"}
