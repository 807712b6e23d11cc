"""FIFO per key (message groups): the items of one key stay in order, and different keys run in parallel.

Copy `Item` and `KeyedQueue` into your application. Only the oldest item of each key is in the queue, `heads`.
Later items wait in numbered variables, and the transaction that acknowledges an item enqueues its successor,
so no crash or failover can reorder a key. A lock per key is not enough, because later items overtake a
redelivered item. An idle key stores nothing.

Limits:
    - Delivery is at-least-once. An item can be redelivered, but never after its successor. Retrying `put`
      after an `Indeterminate` error can add a duplicate.
    - A paused worker can outlive its claim, and resume after other workers have moved on. Its acknowledgment
      raises `LockLost`, but only a fencing token stops its external writes: check `item.fence` per key.
    - Head-of-line blocking: a slow or failing item delays its whole key, and a crashed worker blocks the key
      until its session expires. More workers do not speed up one key.
    - A poison item is retried indefinitely. To skip it, check `item.deliveries` and leave the block without
      raising. If you give `heads` a `deliveries_max`, also give it a `dead_letter` queue: the key stays
      blocked until you requeue the dead letter.
    - There is no backpressure: only the store quota limits the backlog. Over quota, acknowledging an item
      that has a successor raises `StoreFull`, so workers stall until you free space or raise the quota.

Prints:
    a worker crashed with order-1 created
    order-1: created (delivery 2), paid, shipped
    order-2: created, canceled
"""

import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from multiprocessing import get_context
from typing import Any, NamedTuple

from raftcoord import CallTimeout, Claim, Client, Queue, Transaction, Variable


class Item(NamedTuple):
    """A claimed item. For each key, `fence` grows with every delivery."""

    key: str
    value: Any
    deliveries: int
    fence: int


class KeyedQueue:
    """A queue that delivers the items of each key one at a time, in order and at least once.

    Invariant: a key with unfinished items has exactly one of them in `heads`, waiting or claimed. Remove
    items from `heads` only through this class, or their keys stay blocked.
    """

    def __init__(self, name: str, client: Client) -> None:
        self.name, self.client = name, client
        self.heads: Queue[Any] = Queue(name, client=client)

    def put(self, key: str, value: Any) -> None:
        """Append an item to its key."""
        last = self._last_number(key)

        def append(transaction: Transaction) -> None:
            number = transaction.get(last, default=0) + 1
            transaction.set(last, number)
            if number == 1:
                transaction.put(self.heads, (key, number, value))
            else:
                transaction.set(self._backlog(key, number), (key, number, value))

        self.client.transact(append)

    @contextmanager
    def claim(self, timeout: float | None = None) -> Iterator[Item]:
        """Claim the next item of any idle key. If the block raises, the item stays first in its key."""
        with self.heads.claim(timeout=timeout) as claim:
            key, _, value = claim.value
            yield Item(key, value, claim.deliveries, claim.fence)
            self.client.transact(lambda transaction: self._finish(transaction, claim))

    def _finish(self, transaction: Transaction, claim: Claim[Any]) -> None:
        key, number, _ = claim.value
        # Read the successor, not the last number, so that a busy producer cannot force retry after retry.
        successor = self._backlog(key, number + 1)
        entry = transaction.get(successor, default=None)
        transaction.ack(claim)  # if the claim was lost, the whole transaction fails
        if entry is None:
            transaction.delete(self._last_number(key))
        else:
            transaction.delete(successor)
            transaction.put(self.heads, entry)

    def _backlog(self, key: str, number: int) -> Variable[Any]:
        return Variable(f"{self.name}/{key}/{number}", client=self.client)

    def _last_number(self, key: str) -> Variable[int]:
        # This is the longest name of a key, so an oversized key fails in `put` and never in a worker.
        return Variable(f"{self.name}/{key}/last-item-number", client=self.client)


def crash() -> None:
    """Claim the first event, and crash."""
    with KeyedQueue("order events", Client(session_ttl="1s")).claim() as item:
        print("a worker crashed with", item.key, item.value, flush=True)
        os._exit(1)


def work(events: KeyedQueue, history: dict[str, list[str]]) -> None:
    """Record events until none arrives for 3 s. A real worker has no timeout."""
    with suppress(CallTimeout):
        while True:
            with events.claim(timeout=3) as item:
                time.sleep(0.1)  # the work
                note = f" (delivery {item.deliveries})" if item.deliveries > 1 else ""
                history[item.key].append(item.value + note)


if __name__ == "__main__":
    events = KeyedQueue("order events", Client())  # connects to your cluster, or starts a private one
    for event in ("created", "paid", "shipped"):
        events.put("order-1", event)
    for event in ("created", "canceled"):
        events.put("order-2", event)
    crashing = get_context("spawn").Process(target=crash)
    crashing.start()
    crashing.join()
    history: dict[str, list[str]] = {"order-1": [], "order-2": []}
    with ThreadPoolExecutor() as pool:
        for worker in [pool.submit(work, events, history) for _ in range(3)]:
            worker.result()
    for order, seen in history.items():
        print(f"{order}: {', '.join(seen)}")
