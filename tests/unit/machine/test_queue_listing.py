"""Listing a queue's waiting items: pages are ordered, bounded, and complete despite concurrent changes."""

import itertools
import random
from collections.abc import Iterator
from typing import Any

import pytest

from raftcoord.machine import sorted_list
from raftcoord.objects.queue.operations import (
    PAGE_ITEMS_MAX,
    Claim,
    Close,
    Get,
    Items,
    ListedItem,
    Nack,
    Place,
    Put,
    PutLabelled,
    Size,
)
from raftcoord.objects.queue.replica.items import value_of
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import SEQUENCE_MAX
from raftcoord.protocol.values import VALUE_BYTES_MAX
from tests.support.machine_harness import Client, Harness, by_leader

Q = b"q"


@pytest.fixture
def newest(harness: Harness) -> Harness:
    harness.apply(by_leader(RaiseVersion(3, "0.3.0")))
    return harness


def pages(harness: Harness, count: int = PAGE_ITEMS_MAX) -> Iterator[list[ListedItem]]:
    place: Place | None = None
    while True:
        code, (place, items) = harness.ask(Items(Q, count, place))
        assert code == Code.OK
        yield items
        if place is None:
            return


def listed(harness: Harness, count: int = PAGE_ITEMS_MAX) -> list[bytes]:
    return [item.value for page in pages(harness, count) for item in page]


def test_queue_listing_returns_items_in_delivery_order(newest: Harness) -> None:
    client = newest.open()
    client.send(Put(Q, [b"claimed"]))
    client.send(Claim(Q))
    client.send(Put(Q, [b"late"], delay_ms=500))
    client.send(Put(Q, [b"soon"], delay_ms=70, key=b"k"))
    client.send(Put(Q, [b"a", b"b"]))
    client.send(PutLabelled(Q, [b"urgent"], priority=7, headers=b"h"))
    newest.let_pass(20)
    assert list(pages(newest, 4)) == [
        [
            ListedItem(b"urgent", 7, b"h", None, 0, None),
            ListedItem(b"a", 0, None, None, 0, None),
            ListedItem(b"b", 0, None, None, 0, None),
            ListedItem(b"soon", 0, None, b"k", 0, 50),
        ],
        [ListedItem(b"late", 0, None, None, 0, 480)],
    ]
    assert newest.ask(Size(Q)) == (Code.OK, 5)


def test_listing_nonexistent_queue_returns_no_items(newest: Harness) -> None:
    assert newest.ask(Items(Q, 1)) == (Code.OK, [None, []])


def test_queue_listing_requires_cluster_version_3(harness: Harness) -> None:
    harness.apply(by_leader(RaiseVersion(2, "0.2.0")))
    assert harness.ask(Items(Q, 1)) == (Code.UPGRADE_NEEDED, None)


def test_queue_listing_page_is_limited_in_bytes_but_never_empty(newest: Harness) -> None:
    client = newest.open()
    for _ in range(3):
        client.send(Put(Q, [b"v" * VALUE_BYTES_MAX]))
    client.send(Put(Q, [b"w" * 4000] * 600))
    client.send(Put(Q, [b"x"] * 1500))
    assert [len(page) for page in pages(newest)] == [2, 2, 263, 263, 1000, 573]


@pytest.mark.parametrize(
    "place",
    [
        Place(0, 0, 0),
        Place(1, 9, SEQUENCE_MAX),
        Place(1, 0, SEQUENCE_MAX),
        Place(1, 0, -SEQUENCE_MAX),
        Place(1, -1, SEQUENCE_MAX, SEQUENCE_MAX),
    ],
)
def test_queue_listing_accepts_arbitrary_cursor(newest: Harness, place: Place) -> None:
    newest.open().send(Put(Q, [b"a", b"b"]))
    code, (following, items) = newest.ask(Items(Q, 5, place))
    assert code == Code.OK
    assert following is None
    assert len(items) in (0, 2)


def test_queue_listing_cursor_does_not_continue_in_recreated_queue(newest: Harness) -> None:
    client = newest.open()
    client.send(Put(Q, [b"old"] * 5))
    listing = pages(newest, 2)
    next(listing)
    client.send(Close(Q))
    client.send(Put(Q, [b"new"] * 9))
    assert list(listing) == [[]]


class Traffic:
    """Changes a queue at random, and tracks which items have not moved."""

    def __init__(self, harness: Harness, seed: int) -> None:
        self.harness, self.rng = harness, random.Random(seed)
        self.client = harness.open()
        self.names = itertools.count()
        self.claims: list[int] = []

    def step(self) -> None:
        send, rng = self.client.send, self.rng
        kind = rng.choice(("put", "put", "put", "label", "delay", "get", "claim", "nack", "pass", "restore"))
        values = [b"%d" % next(self.names) for _ in range(rng.randint(1, 4))]
        if kind == "put":
            send(Put(Q, values))
        elif kind == "label":
            send(PutLabelled(Q, values, priority=rng.randint(0, 9)))
        elif kind == "delay":
            send(Put(Q, values, delay_ms=rng.randint(1, 400)))
        elif kind == "get":
            send(Get(Q, rng.randint(1, 3), wait=False))
        elif kind == "claim":
            code, answer = send(Claim(Q, wait=False))
            self.claims += [answer[0]] if code == Code.OK else []
        elif kind == "nack" and self.claims:
            fence = self.claims.pop(rng.randrange(len(self.claims)))
            send(Nack(Q, fence, rng.choice((0, 0, 50))))
        elif kind == "pass":
            self.harness.let_pass(rng.randint(1, 30))
        elif kind == "restore" and rng.random() < 0.2:
            self.harness.restore()

    def moved(self) -> Any:
        """Return the position of each item in the machine's state."""
        queue = self.harness.machine._context.kinds["queues"].table.get(Q)
        if queue is None:
            return {}
        places = {value_of(one.item): one[:2] for one in queue.delayed}
        return places | {value_of(item): None for item in queue.items}


@pytest.mark.parametrize("seed", range(12))
def test_queue_listing_returns_unmoved_items_once_under_concurrent_changes(
    newest: Harness, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sorted_list, "BLOCK_VALUES_MAX", 4)
    traffic = Traffic(newest, seed)
    for _ in range(150):
        traffic.step()
    for _ in range(5):
        before = listed(newest)
        stayed, taken = set(before), set[bytes]()
        where = traffic.moved()
        found: list[bytes] = []
        for number, page in enumerate(pages(newest, traffic.rng.randint(1, 6))):
            found += [item.value for item in page]
            for _ in range(traffic.rng.randint(0, 3) if number < 30 else 0):  # or the listing would never end
                traffic.step()
                now = traffic.moved()
                taken |= {value for value in stayed if now.get(value, "gone") != where[value]}
        stayed -= taken
        assert [value for value in found if value in stayed] == [value for value in before if value in stayed]


def test_queue_listing_cursor_survives_snapshot_restore(newest: Harness) -> None:
    client: Client = newest.open()
    client.send(Put(Q, [b"%d" % number for number in range(9)]))
    client.send(Get(Q, 3))
    listing = pages(newest, 2)
    assert [item.value for item in next(listing)] == [b"3", b"4"]
    client.send(Get(Q, 1))
    newest.restore()
    assert [item.value for page in listing for item in page] == [b"5", b"6", b"7", b"8"]
