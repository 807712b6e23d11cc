"""Fault injection finds a rare bug in seconds: the worker uses `get` instead of `claim`, and loses orders.

The `raftcoord_chaos` fixture kills workers, crashes replicas, and reports what led to the failure.

Prints:
    …
    Trace, reproduced with one …
    …
    … queue 'orders': get → …
    …
    1 failed in …
"""

import subprocess
import sys
import time
from typing import Any

from raftcoord import Client, Queue, Variable

ORDERS = range(5)


def worker() -> None:
    """In production, this runs on a separate machine."""
    with Client(session_ttl="2s"):
        while True:
            order = Queue("orders").get()  # `with Queue("orders").claim() as claim:` would lose nothing
            time.sleep(0.2)  # the work
            Variable(("done", order)).set(True)


def all_done() -> bool:
    return all(Variable(("done", order)).get(default=False) for order in ORDERS)


def test_no_order_is_lost(raftcoord_chaos: Any) -> None:
    Queue("orders").put_many(ORDERS)
    raftcoord_chaos.run(worker, worker, until=all_done)
    assert all_done()


if __name__ == "__main__":
    subprocess.run([sys.executable, "-m", "pytest", "-q", __file__])
