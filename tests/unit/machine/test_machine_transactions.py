"""Transactions are atomic, and each change has the same effect as it would have on its own."""

import random
from typing import Any

import msgspec
import pytest
from msgspec import inspect

from raftcoord.objects.event import operations as event
from raftcoord.objects.lock import operations as lock
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.store.operations import Commit, CommitInOrder, Holds, Is, ReadTogether, UseReserve
from raftcoord.objects.topic import operations as topic
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.quota import QuotaState, SetFullness
from raftcoord.protocol.requests import version_needed
from raftcoord.protocol.sessions import Confirm
from raftcoord.protocol.values import VERSION_MARKER, pack_value
from tests.support.machine_harness import Client, Harness, by_leader, restored, snapshot
from tests.support.random_operations import any_value, filled_in

pytestmark = pytest.mark.slow

ONE, TWO = pack_value(1), pack_value(2)


def test_transaction_conflict_reports_index_of_failed_condition(client: Client) -> None:
    client.send(variable.Set(b"v", ONE))
    _, (fence, _) = client.send(lock.Acquire([b"l"]))
    met = [Is(b"v", ONE), Is(b"v", 2), Is(b"w", None), Holds(fence)]
    for not_met in (Is(b"v", TWO), Is(b"v", 3), Is(b"v", None), Is(b"w", ONE), Holds(fence + 1)):
        answer = client.send(Commit([*met, not_met], [variable.Set(b"v", TWO)]))
        assert answer == (Code.CONFLICT, [len(met), None])
    assert client.send(Commit(met, [variable.Set(b"v", TWO)]))[0] == Code.OK


def test_transaction_rejects_blocking_or_duplicate_changes() -> None:
    with pytest.raises(ValueError, match="cannot wait"):
        Commit([], [queue.Put(b"q", [ONE])])
    with pytest.raises(ValueError, match="cannot wait"):
        UseReserve(queue.Put(b"q", [ONE]))
    with pytest.raises(ValueError, match="more than one change"):
        Commit([], [variable.Set(b"v", ONE), variable.Delete(b"v")])
    Commit([], [variable.Set(b"v", ONE), event.Set(b"v")])


@pytest.mark.parametrize(
    "write",
    [variable.Set(b"v", ONE), queue.Put(b"q", [ONE], wait=False), Commit([], [variable.Set(b"v", ONE)])],
)
def test_quota_reserve_accepts_writes_until_store_is_overfull(
    harness: Harness, client: Client, write: Any
) -> None:
    harness.apply(by_leader(SetFullness(QuotaState.OVERFULL)))
    assert client.send(UseReserve(write)) == (Code.STORE_FULL, None)
    harness.apply(by_leader(SetFullness(QuotaState.FULL)))
    assert client.send(write) == (Code.STORE_FULL, None)
    assert client.send(UseReserve(write))[0] == Code.OK
    assert harness.machine.counts()["variables"] + harness.machine.counts()["queues"] == 1
    assert version_needed(UseReserve(write)) == 4


def test_transaction_requires_cluster_version_of_newest_value_type() -> None:
    newer = bytes((VERSION_MARKER, 7)) + ONE
    assert version_needed(Commit([], [variable.Set(b"v", ONE)])) == 2
    assert version_needed(Commit([], [event.Set(b"e"), variable.Set(b"v", newer)])) == 7
    assert version_needed(Commit([Is(b"v", newer)], [])) == 7


def _without_results(harness: Harness, client: Client) -> list[Any]:
    """Return the state without the session's stored results."""
    client.send(Confirm(), acked=client.sequence)
    client.send(Confirm(), acked=client.sequence)
    unpacked = msgspec.msgpack.Decoder()
    kinds = harness.machine._context.kinds.values()
    return [
        unpacked.decode(msgspec.msgpack.encode([one.fields() for one in kind.snapshot_objects()]))
        for kind in kinds
    ]


@pytest.mark.parametrize("commit", [Commit, CommitInOrder])
@pytest.mark.parametrize("seed", range(8))
def test_random_transactions_are_atomic(
    seed: int, commit: type[Commit], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftcoord.machine.object_kind.OBJECTS_PER_KIND_MAX", 3)
    monkeypatch.setattr("raftcoord.machine.context.HOLDS_PER_SESSION_MAX", 4)
    rng = random.Random(seed)
    described = inspect.type_info(Commit)
    conditions, changes = (field.type for field in described.fields)
    harness = Harness()
    if commit is CommitInOrder:
        harness.apply(by_leader(RaiseVersion(3, "0.3.0")))
    client, other = harness.open(), harness.open()
    outcomes = set()
    for _ in range(150):
        harness.now_ms += rng.choice((0, 1, 500))
        one = rng.choice((client, other))
        one.send(
            rng.choice((queue.Put(b"a", [ONE], queue.Options(2)), queue.Claim(b"a"), queue.Get(b"b", 1)))
        )
        fence = harness.machine._context.number - rng.choice((0, 0, 1, 2))
        parts = [filled_in(any_value(kind, rng.choice), fence) for kind in (conditions, changes)]
        try:
            operation = commit(parts[0] if rng.random() < 0.2 else [], parts[1])
        except ValueError:
            continue
        before = _without_results(harness, client)
        code, payload = client.send(operation)
        outcomes.add(code)
        if code == Code.OK:
            assert len(payload) == len(operation.changes)
        else:
            assert _without_results(harness, client) == before, operation
        size_bytes = harness.machine.store_bytes
        harness.restore()
        assert harness.machine.store_bytes == size_bytes
    assert len(outcomes) > 2


def _any_change(rng: random.Random, fences: list[int]) -> Any:
    """Return a random change to one of two queues, a topic or an event, with varying options."""
    name, blobs = rng.choice((b"q", b"r")), [b"%d" % rng.randrange(99)] * rng.choice((1, 1, 2))
    options = rng.choice((None, None, queue.Options(rng.choice((2, 4)), yields=rng.random() < 0.7)))
    delay_ms, key = rng.choice((0, 0, 50)), rng.choice((None, None, b"k", b"l")) if len(blobs) == 1 else None
    kind = rng.randrange(6)
    if kind < 2:
        return queue.Put(name, blobs, options, delay_ms, key, wait=False)
    if kind == 2:
        once_for_ms = rng.choice((0, 70)) if key else 0
        labels = rng.randint(0, 2), once_for_ms, rng.choice((None, b"h"))
        return queue.PutLabelled(name, blobs, options, delay_ms, key, *labels, wait=False)
    if kind == 3 and fences:
        return queue.Ack(b"q", rng.choice(fences))
    if kind == 4:
        return topic.Publish(b"t", 5, 100, 0, blobs)
    return rng.choice((event.Set(b"e"), event.Clear(b"e")))


@pytest.mark.parametrize("seed", range(12))
def test_ordered_transaction_matches_sequential_execution(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcoord.objects.queue.replica.queue.QUEUE_ITEMS_MAX", 7)
    monkeypatch.setattr("raftcoord.objects.queue.replica.queue.ONCE_KEYS_MAX", 1)
    rng, harness = random.Random(seed), Harness()
    harness.apply(by_leader(RaiseVersion(3, "0.3.0")))
    client = harness.open()
    outcomes = set()
    for _ in range(60):
        harness.now_ms += rng.choice((0, 10, 100))
        client.send(queue.Put(b"q", [b"claimed"], wait=False))
        _, claim = client.send(queue.Claim(b"q", wait=False))
        client.send(queue.Get(b"r", rng.choice((1, queue.ALL)), wait=False), acked=client.sequence)
        fences = [*client.harness.machine._context.sessions[client.session].holds, claim[0] if claim else 0]
        changes = [_any_change(rng, fences) for _ in range(rng.randint(1, 5))]

        before = _without_results(harness, client)  # this confirms the items that were taken
        alone = Harness()
        alone.machine, alone.now_ms = restored(snapshot(harness.machine)), harness.now_ms
        other = Client(alone, client.session)
        other.sequence = client.sequence
        answers = []
        for change in changes:
            answers.append(other.send(change))
            if answers[-1][0] != Code.OK:
                break
        code, payload = client.send(CommitInOrder([], changes))
        outcomes.add(code)
        if answers[-1][0] == Code.OK:
            assert (code, payload) == (Code.OK, [answer for _, answer in answers]), changes
            assert _without_results(harness, client) == _without_results(alone, other)
        else:
            assert (code, payload) == (answers[-1][0], [len(answers) - 1, answers[-1][1]]), changes
            assert _without_results(harness, client) == before
    assert {Code.OK, Code.FULL} <= outcomes


def test_transaction_wakes_waiters_only_after_all_changes(harness: Harness) -> None:
    harness.apply(by_leader(RaiseVersion(3, "0.3.0")))
    client, worker = harness.open(), harness.open()
    worker.send(queue.Get(b"q", 1))
    worker.send(event.Wait(b"e"))
    worker.send(topic.Read(b"t", 0, 9))
    urgent = queue.PutLabelled(b"q", [b"urgent"], priority=3, wait=False)
    changes = [
        *(queue.Put(b"q", [b"later"], wait=False), urgent, event.Set(b"e"), event.Clear(b"e")),
        *(topic.Publish(b"t", 5, 100, 0, [b"1"]), topic.Publish(b"t", 5, 100, 0, [b"2"])),
    ]
    assert client.send(CommitInOrder([], changes))[0] == Code.OK
    assert [payload for *_, payload in harness.take_completed()] == [None, [b"urgent"], [6, 0, [b"1", b"2"]]]


def test_transaction_that_lowers_maxsize_fails_without_losing_items(harness: Harness) -> None:
    harness.apply(by_leader(RaiseVersion(3, "0.3.0")))
    client = harness.open()
    client.send(queue.Put(b"q", [ONE] * 5))
    bounding = queue.Put(b"q", [TWO], queue.Options(3, yields=True), wait=False)
    assert client.send(Commit([], [bounding])) == (Code.FULL, [0, None])
    assert harness.ask(queue.Size(b"q")) == (Code.OK, 5)


def test_transactional_read_returns_revision_range_or_conflict(harness: Harness) -> None:
    harness.apply(by_leader(RaiseVersion(3, "0.3.0")))
    client = harness.open()
    assert harness.ask(ReadTogether(b"v", [])) == (Code.OK, [1, None, None])
    _, first = client.send(variable.Set(b"v", ONE))
    _, second = client.send(variable.Set(b"w", TWO))
    assert harness.ask(ReadTogether(b"v", [Is(b"w", second)])) == (Code.OK, [second, ONE, first])
    client.send(variable.Delete(b"w"))
    assert harness.ask(ReadTogether(b"v", [Is(b"w", second)])) == (Code.CONFLICT, None)
    assert harness.ask(ReadTogether(b"w", [Is(b"v", first)])) == (Code.OK, [second + 1, None, None])


def test_transaction_counts_its_own_deduplication_keys_toward_the_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftcoord.objects.queue.replica.queue.ONCE_KEYS_MAX", 2)
    harness = Harness()
    harness.apply(by_leader(RaiseVersion(3, "0.3.0")))
    client = harness.open()
    puts = [queue.PutLabelled(b"q", [key], key=key, once_for_ms=70, wait=False) for key in (b"a", b"b", b"c")]
    code, (index, _) = client.send(CommitInOrder([], puts))
    assert (code, index) == (Code.LIMIT, 2)
    assert client.send(CommitInOrder([], puts[1:])) == (Code.OK, [1, 2])
