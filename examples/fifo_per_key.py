"""FIFO per key (message groups): the items of one key stay in order, and different keys run in parallel.

`group=` parks an item until the previous item of its group is acknowledged, so no crash or failover can
reorder a key. A lock per key is not enough, because later items overtake a redelivered item.

Delivery is at-least-once, and a failing item blocks its group. The manual's page on queue groups has the
limits.

Prints:
    a worker crashed with order-1 created
    order-1: created (delivery 2), paid, shipped
    order-2: created, cancelled
"""

import os
import time
from multiprocessing import get_context

from raftcoord import Claim, Client, Queue

NAME = "order events"
ORDERS = {"order-1": ["created", "paid", "shipped"], "order-2": ["created", "cancelled"]}
history: dict[str | None, list[str]] = {order: [] for order in ORDERS}


def crash() -> None:
    """Claim the first event, and crash."""
    with Client(session_ttl="1s"), Queue(NAME).claim() as claim:
        print("a worker crashed with", claim.group, claim.value, flush=True)
        os._exit(1)


def record(claim: Claim[str]) -> None:
    time.sleep(0.1)  # the work
    note = f" (delivery {claim.deliveries})" if claim.deliveries > 1 else ""
    history[claim.group].append(claim.value + note)


if __name__ == "__main__":
    with Client():  # connects to your cluster, or starts a private one
        events = Queue(NAME, type=str)
        for order, steps in ORDERS.items():
            events.put_many(steps, group=order)
        crashing = get_context("spawn").Process(target=crash)
        crashing.start()
        crashing.join()
        events.work(record, concurrency=3, timeout="3s")  # a real worker has no timeout
    for group, seen in history.items():
        print(f"{group}: {', '.join(seen)}")
