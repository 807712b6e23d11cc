"""The FIFO-per-key example keeps its guarantees under faults, and plausible alternatives do not."""

from __future__ import annotations

import time
from collections import defaultdict
from contextlib import contextmanager, suppress
from itertools import groupby, pairwise

import pytest
from fifo_per_key import Item, KeyedQueue

from raftcoord import CallTimeout, Client, Lock, Queue, ValueTooLarge, get_client

pytestmark = pytest.mark.slow

NAME = "events"
TTL = "2s"
ITEMS = [("a", 0), ("a", 1), ("b", 0), ("a", 2), ("b", 1), ("b", 2)]
EXPECTED = {"a": [0, 1, 2], "b": [0, 1, 2]}

broken = pytest.mark.xfail(raises=pytest.fail.Exception, strict=True)
# For tests that use the fixture only as a simulated cluster.
without_faults = pytest.mark.filterwarnings("ignore:the test never calls `run`")


class SharedQueue(KeyedQueue):
    """An ordinary queue, which ignores the keys."""

    def put(self, key, value):
        self.heads.put((key, value))

    @contextmanager
    def claim(self, timeout=None):
        with self.heads.claim(timeout=timeout) as claim:
            yield Item(*claim.value, claim.deliveries, claim.fence)


class LockPerKey(SharedQueue):
    """An ordinary queue with a lock for each key. Later items overtake a redelivered item."""

    @contextmanager
    def claim(self, timeout=None):
        with super().claim(timeout) as item, Lock(item.key, client=self.client) as lock:
            yield item._replace(fence=lock.fence)


class SeparateAck(KeyedQueue):
    """Acknowledges before the transaction. A crash in between blocks the key."""

    def _finish(self, transaction, claim):
        transaction.ack = lambda claim: None
        super()._finish(transaction, claim)

    @contextmanager
    def claim(self, timeout=None):
        with self.heads.claim(timeout=timeout) as claim:
            key, _, value = claim.value
            yield Item(key, value, claim.deliveries, claim.fence)
        self.client.transact(lambda transaction: self._finish(transaction, claim))


class NoFencing(KeyedQueue):
    """The resource cannot recognize the late write of a paused worker."""

    @contextmanager
    def claim(self, timeout=None):
        with super().claim(timeout) as item:
            yield item._replace(fence=0)


def is_drained():
    return not Queue(NAME).unfinished()


def leftovers():
    return [info.name for info in get_client().names(f"{NAME}/")]


def check_order(chaos, kind, **options):
    outbox = list(ITEMS)
    written, fences = defaultdict(list), defaultdict(int)  # a resource that checks fencing tokens
    steps, held = [], defaultdict(list)  # `held` has the spans of `steps` whose claims lasted to the end

    def producer():
        with Client(session_ttl=TTL) as client:
            while outbox:
                if outbox[0] == ITEMS[-1]:
                    time.sleep(0.42)  # arrives at about the time that its key becomes idle
                kind(NAME, client).put(*outbox[0])
                del outbox[0]

    def worker():
        with Client(session_ttl=TTL) as client:
            while True:
                with kind(NAME, client).claim() as item:
                    steps.append(item)
                    start = len(steps)
                    time.sleep(0.2)
                    if item.fence >= fences[item.key]:
                        fences[item.key] = item.fence
                        written[item.key].append(item.value)
                    steps.append(item)
                    end = len(steps)
                held[item.key].append((start, end))

    chaos.run(producer, worker, worker, worker, until=lambda: not outbox and is_drained(), **options)
    for key, spans in held.items():
        assert all(end < start for (_, end), (start, _) in pairwise(sorted(spans))), f"{key} overlaps"
    # A redelivery or a restarted producer repeats an item, but only before the next item of its key.
    assert {key: [value for value, _ in groupby(values)] for key, values in written.items()} == EXPECTED
    assert leftovers() == []


@pytest.mark.parametrize(
    "kind",
    [
        KeyedQueue,
        *(pytest.param(kind, marks=broken) for kind in (SharedQueue, LockPerKey, SeparateAck, NoFencing)),
    ],
)
@pytest.mark.sampled
def test_fifo_per_key_example_keeps_order_under_faults_unlike_variants(raftcoord_chaos, kind):
    check_order(raftcoord_chaos, kind)


@pytest.mark.raftcoord_seeds(1)
@pytest.mark.parametrize("kind", [LockPerKey, SeparateAck, NoFencing])
def test_subtly_broken_fifo_per_key_variants_pass_without_faults(raftcoord_chaos, kind):
    check_order(raftcoord_chaos, kind, kinds=())


@pytest.mark.raftcoord_seeds(1)
@without_faults
def test_fifo_per_key_claimed_or_failing_item_blocks_only_its_key(raftcoord_chaos):
    events = KeyedQueue(NAME, get_client())
    for key, value in ITEMS[:3]:
        events.put(key, value)
    with suppress(ZeroDivisionError), events.claim() as first:
        with events.claim(timeout=0) as second:
            assert [first[:2], second[:2]] == [("a", 0), ("b", 0)]
        with pytest.raises(CallTimeout), events.claim(timeout=0):
            pass
        raise ZeroDivisionError
    for expected in [("a", 0, 2), ("a", 1, 1)]:
        with events.claim() as item:
            assert item[:3] == expected
    assert leftovers() == []


@pytest.mark.raftcoord_seeds(1)
@without_faults
def test_fifo_per_key_dead_letter_blocks_key_until_requeued(raftcoord_chaos):
    events = KeyedQueue(NAME, get_client())
    events.heads.configure(deliveries_max=1, dead_letter="failed")
    events.put("a", 0)
    with suppress(ZeroDivisionError), events.claim():
        raise ZeroDivisionError
    events.put("a", 1)
    with pytest.raises(CallTimeout), events.claim(timeout=5):
        pass
    events.heads.put(Queue("failed").get())
    for value in (0, 1):
        with events.claim() as item:
            assert item.value == value


@pytest.mark.raftcoord_seeds(1)
@without_faults
def test_fifo_per_key_processes_longest_accepted_key(raftcoord_chaos):
    events, key = KeyedQueue(NAME, get_client()), "k" * 512
    while True:
        with suppress(ValueTooLarge):
            events.put(key, 0)
            break
        key = key[1:]
    with events.claim() as item:
        assert item.key == key
    assert leftovers() == []
