"""Queue groups keep each key in order under faults, and plausible alternatives do not."""

import time
from collections import defaultdict
from contextlib import contextmanager
from itertools import groupby, pairwise
from typing import NamedTuple

import pytest

from raftcoord import Client, Lock, Queue

pytestmark = pytest.mark.slow

NAME = "events"
TTL = "2s"
ITEMS = [("a", 0), ("a", 1), ("b", 0), ("a", 2), ("b", 1), ("b", 2)]
EXPECTED = {"a": [0, 1, 2], "b": [0, 1, 2]}

broken = pytest.mark.xfail(raises=pytest.fail.Exception, strict=True)


class Item(NamedTuple):
    key: str
    value: int
    fence: int


class GroupPerKey:
    """A queue with a group for each key, as in `examples/fifo_per_key.py`."""

    def __init__(self, client):
        self.client, self.queue = client, Queue(NAME, client=client)

    def put(self, key, value):
        self.queue.put((key, value), group=key)

    @contextmanager
    def claim(self):
        with self.queue.claim() as claim:
            yield Item(*claim.value, claim.fence)


class SharedQueue(GroupPerKey):
    """An ordinary queue, which ignores the keys."""

    def put(self, key, value):
        self.queue.put((key, value))


class LockPerKey(SharedQueue):
    """An ordinary queue with a lock for each key. Later items overtake a redelivered item."""

    @contextmanager
    def claim(self):
        with super().claim() as item, Lock(item.key, client=self.client) as lock:
            yield item._replace(fence=lock.fence)


class NoFencing(GroupPerKey):
    """The resource cannot recognize the late write of a frozen worker."""

    @contextmanager
    def claim(self):
        with super().claim() as item:
            yield item._replace(fence=0)


def is_drained():
    return not Queue(NAME).unfinished()


def check_order(chaos, kind, **options):
    outbox = list(ITEMS)
    written, fences = defaultdict(list), defaultdict(int)  # a resource that checks fencing tokens
    steps, held = [], defaultdict(list)  # `held` has the spans of `steps` whose claims lasted to the end

    def producer():
        with Client(session_ttl=TTL) as client:
            while outbox:
                if outbox[0] == ITEMS[-1]:
                    time.sleep(0.42)  # arrives at about the time that its key becomes idle
                kind(client).put(*outbox[0])
                del outbox[0]

    def worker():
        with Client(session_ttl=TTL) as client:
            while True:
                with kind(client).claim() as item:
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


@pytest.mark.parametrize(
    "kind",
    [
        GroupPerKey,
        *(pytest.param(kind, marks=broken) for kind in (SharedQueue, LockPerKey, NoFencing)),
    ],
)
@pytest.mark.sampled
def test_queue_groups_keep_order_under_faults_unlike_variants(raftcoord_chaos, kind):
    check_order(raftcoord_chaos, kind)


@pytest.mark.raftcoord_seeds(1)
@pytest.mark.parametrize("kind", [LockPerKey, NoFencing])
def test_subtly_broken_fifo_per_key_variants_pass_without_faults(raftcoord_chaos, kind):
    check_order(raftcoord_chaos, kind, kinds=())
