"""Topics: retention, and reporting of missed messages. No message is ever skipped silently."""

import random
from collections import deque
from typing import Any

import pytest

from raftcoord.machine.outcome import BEHIND, Result
from raftcoord.objects.topic import messages, state
from raftcoord.objects.topic.operations import Append, Delete, Publish, Read, Status
from raftcoord.objects.topic.state import READ_BYTES_MAX
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import BATCH_ITEMS_MAX, SEQUENCE_MAX
from raftcoord.protocol.sessions import Cancel
from tests.support.machine_harness import Client, Harness

T = b"t"
Keep = tuple[int, int, int]  # messages, bytes, milliseconds
KEEP_ALL: Keep = (1000, 10**9, 0)


def publish(client: Client, *values: bytes, keep: Keep = KEEP_ALL) -> int:
    """Publish values and return the offset of the first."""
    code, (first, following) = client.send(Publish(T, *keep, list(values)))
    assert code is Code.OK
    assert following == first + len(values)
    return int(first)


def status(harness: Harness) -> list[int]:
    return harness.ask(Status(T))[1]


def read(harness: Harness, offset: int, count_max: int = BATCH_ITEMS_MAX) -> Any:
    return harness.ask(Read(T, offset, count_max, wait=False))


def follow(harness: Harness, offset: int, count_max: int = 10) -> Result | None:
    """Read without going through the log, as any replica can."""
    return harness.machine.follower_query(Read(T, offset, count_max))


@pytest.mark.parametrize("seed", range(30))
def test_subscriber_gets_messages_in_order_or_exact_missed_count(seed: int) -> None:
    rng = random.Random(seed)
    harness = Harness()
    publisher, subscriber = harness.open(), harness.open()
    seen: list[bytes] = []
    offset = missed_total = published = 0
    waiting = False

    def take(payload: list[Any]) -> None:
        nonlocal offset, missed_total
        following, missed, values = payload
        assert values
        if seen:
            assert int(values[0]) == int(seen[-1]) + 1 + missed
        seen.extend(values)
        missed_total += missed
        offset = following

    for _ in range(150):
        harness.now_ms += rng.choice([0, 0, 5, 40])
        if rng.random() < 0.5:
            count = rng.randint(1, 4)
            keep = rng.choice([KEEP_ALL, (3, 1000, 0), (100, 8, 0), (100, 1000, 60)])
            publish(publisher, *(b"%d" % (published + n) for n in range(count)), keep=keep)
            published += count
        elif not waiting:
            code, payload = subscriber.send(Read(T, offset, rng.choice([1, 2, 50])))
            waiting = code is Code.WAITING
            if not waiting:
                take(payload)
        else:
            harness.let_pass(rng.choice([1, 100]))
        if rng.random() < 0.1:
            harness.restore()
        for _, _, code, payload in harness.take_completed():
            assert code is Code.OK
            waiting = False
            take(payload)
    if waiting:
        subscriber.send(Cancel(subscriber.sequence))
    while read(harness, offset)[0] is Code.OK:
        take(read(harness, offset)[1])
    gone = status(harness)[1] - offset  # expired after the last message that was read
    assert [int(value) for value in seen] == sorted({int(value) for value in seen})
    assert len(seen) + missed_total + gone == published


def test_topic_read_is_limited_by_count_and_bytes(harness: Harness, client: Client) -> None:
    big = b"v" * (READ_BYTES_MAX // 4)
    first = publish(client, *[big] * 6)
    assert read(harness, first, 2)[1][0] == first + 2
    code, payload = read(harness, first)
    assert code is Code.OK
    assert len(payload[2]) == 4
    assert read(harness, payload[0])[1] == [first + 6, 0, [big] * 2]


class CountedBlocks(deque[list[bytes]]):
    """Counts the blocks that are visited, and forbids walking through them."""

    visited = 0
    __iter__ = __reversed__ = None  # type: ignore[assignment]

    def __getitem__(self, index: Any) -> Any:
        self.visited += 1
        return super().__getitem__(index)


@pytest.mark.parametrize("retained", [100, 93, 2])
@pytest.mark.parametrize("batch", [1, 4, 20])
def test_topic_read_does_not_scan_messages_before_offset(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, retained: int, batch: int
) -> None:
    """Otherwise replaying a topic takes quadratic time."""
    monkeypatch.setattr(messages, "BLOCK_MESSAGES", 4)
    client, values, keep = harness.open(), [b"%d" % number for number in range(100)], (retained, 10**9, 0)
    first, *_ = [publish(client, *values[at : at + batch], keep=keep) for at in range(0, 100, batch)]
    topic = harness.machine._context.kinds["topics"].table[T]
    assert list(topic.values) == values[-retained:]
    with monkeypatch.context() as patch:
        patch.setattr(topic.values, "_blocks", blocks := CountedBlocks(topic.values._blocks))
        for begin in range(100 - retained, 100):
            for count in (1, 3, 8, 9, 50, 1000):
                end, blocks.visited = min(begin + count, 100), 0
                assert topic.read(first + begin, count) == [first + end, 0, values[begin:end]]
                assert blocks.visited <= (end - begin) // 4 + 2


def test_lagging_replica_reports_behind_for_unknown_topic_offset() -> None:
    newer, older = Harness(), Harness()
    publisher, same = newer.open(), older.open()
    offset = publish(publisher, b"1")
    assert follow(older, offset) is BEHIND
    publish(same, b"1")
    assert follow(older, offset) == (Code.OK, [offset + 1, 0, [b"1"]])
    assert follow(older, offset + 1) is None
    assert follow(older, offset + 2) is BEHIND


@pytest.mark.parametrize("seed", range(30))
def test_topic_reads_stay_ordered_across_lagging_replicas(seed: int) -> None:
    rng = random.Random(seed)
    harnesses = [Harness(), Harness(), Harness()]  # the first never lags
    publishers = [harness.open() for harness in harnesses]
    script: list[list[bytes]] = []  # values to publish; an empty list deletes the topic
    done = [0, 0, 0]
    log: dict[int, bytes] = {}
    deleted_until = 0  # the last offset of the most recently deleted topic
    offset = seen = deletions_seen = 0

    def advance(place: int) -> None:
        nonlocal deleted_until
        values = script[done[place]]
        done[place] += 1
        if values:
            log.update(enumerate(values, publish(publishers[place], *values)))
        else:
            publishers[place].send(Delete(T))
            deleted_until = max(log, default=0) + 1 if place == 0 else deleted_until

    for step in range(400):
        if rng.random() < 0.3:
            script.append([b"%d.%d" % (step, k) for k in range(rng.choice((0, 1, 1, 2, 3)))])
        while done[0] < len(script):
            advance(0)
        if done[laggard := rng.randrange(1, 3)] < len(script):
            advance(laggard)
        if not offset:
            offset = status(harnesses[0])[1]
            continue
        answer = follow(rng.choice(harnesses), offset, 2)
        if answer is None or answer is BEHIND:
            continue
        if answer[0] == Code.CLOSED:
            assert offset <= deleted_until
            offset, deletions_seen = 0, deletions_seen + 1
        else:
            following, missed, values = answer[1]
            assert (missed, following) == (0, offset + len(values))
            assert values == [log[offset + k] for k in range(len(values))]
            offset, seen = following, seen + len(values)
    assert seen > 10
    assert deletions_seen > 0


def test_topic_append_keeps_existing_retention_limits() -> None:
    harness = Harness()
    client = harness.open()
    client.send(Read(T, 0, 1))  # a waiting reader does not create the topic
    for limits in ((2, 100, 50), (1, 1, 0)):
        assert client.send(Append(T, *limits, [b"a", b"b", b"c"]))[0] is Code.OK
        assert read(harness, 0)[1][2] == [b"b", b"c"]
    harness.let_pass(50)
    assert read(harness, 0)[0] == Code.EMPTY


@pytest.mark.parametrize("restores", [False, True])
def test_publish_visits_waiters_only_if_it_can_serve_one(harness, client, monkeypatch, restores) -> None:
    visits, list_waiters = [], state.list_waiters
    monkeypatch.setattr(state, "list_waiters", lambda waiters: visits.append(1) or list_waiters(waiters))
    end = publish(client, b"0") + 1
    client.send(Read(T, SEQUENCE_MAX, 1))
    publish(client, b"1")
    for offset in end + 5, end + 2, end + 8:
        client.send(Read(T, offset, 1))
    if restores:
        harness.restore()
    visits.clear()
    served = []
    for number in range(2, 20):
        publish(client, b"%d" % number)
        served += [(number, payload[2]) for *_, payload in harness.take_completed()]
    assert served == [(3, [b"3"]), (6, [b"6"]), (9, [b"9"])]
    assert len(visits) == 3 + restores
