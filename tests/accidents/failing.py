"""Deliberately failing tests, run by `test_failures.py`."""

from __future__ import annotations

import os
import sys
import time
from typing import Any

import pytest

from raftcoord import Client, Queue, Variable

if "raftcoord.testing.accidents.one_test" in sys.modules:
    from raftcoord.testing.accidents import one_run

    one_run.IDLE_TIMEOUT_S = 30.0  # affects only this subprocess; simulated minutes cost real seconds


def worker() -> None:
    with Client(session_ttl="2s"):
        while True:
            order = Queue("orders").get()
            time.sleep(0.2)
            Variable(("done", order)).set(True)


@pytest.mark.raftcoord_seeds(200)
def test_an_order_is_lost(raftcoord_accidents: Any) -> None:
    Queue("orders").put(7)
    raftcoord_accidents.run(worker, until=lambda: Variable(("done", 7)).get(default=False), timeout="5s")


@pytest.mark.raftcoord_seeds(1)
def test_something_real_decides(raftcoord_accidents: Any) -> None:
    with open("/proc/self/stat" if os.path.exists("/proc/self/stat") else __file__) as file:
        raftcoord_accidents.run(lambda: Variable("pid").set(int(file.read().split()[0])), kinds=())
    pytest.fail("as it must")


@pytest.mark.raftcoord_seeds(1)
def test_nobody_puts_an_order(raftcoord_accidents: Any) -> None:
    Queue("orders").get()


@pytest.mark.raftcoord_seeds(1)
def test_a_replica_stops(raftcoord_accidents: Any) -> None:
    replica = raftcoord_accidents._world.replicas["r2"]
    replica.server._on_engine_failure(RuntimeError("as if it were broken"))
    time.sleep(1)
