"""Tests, most of them deliberately failing, that are run by `test_failures.py`."""

import asyncio
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Client, Queue, Variable, aio

if "raftcoord.testing.chaos.one_test" in sys.modules:
    from raftcoord.testing.chaos import one_run

    one_run.IDLE_TIMEOUT_S = 30.0  # affects only this subprocess; simulated minutes cost real seconds


def worker() -> None:
    with Client(session_ttl="2s"):
        while True:
            order = Queue("orders").get()
            time.sleep(0.2)
            Variable(("done", order)).set(True)


def test_an_order_is_lost(raftcoord_chaos: Any) -> None:
    Queue("orders").put(7)
    raftcoord_chaos.run(worker, until=lambda: Variable(("done", 7)).get(default=False), timeout="5s")


def test_an_order_is_lost_in_a_deployment(raftcoord_chaos: Any) -> None:
    Queue("orders").put(7)
    is_done = Variable(("done", 7))
    raftcoord_chaos.run(worker, until=lambda: is_done.get(default=False), kinds=["kill_all"], timeout="1s")


@pytest.mark.raftcoord_seeds(1)
def test_correct_worker_passes(raftcoord_chaos: Any) -> None:
    raftcoord_chaos.run(lambda: Variable("n").set(1), kinds=["kill"])


def test_records_its_seed(raftcoord_chaos: Any) -> None:
    with open(os.environ["SEEDS"], "a") as file:
        print(raftcoord_chaos.seed, file=file)


@pytest.mark.raftcoord_seeds(1)
def test_nondeterministic_worker_fails_differently_on_replay(raftcoord_chaos: Any) -> None:
    with open("/proc/self/stat" if os.path.exists("/proc/self/stat") else __file__) as file:
        raftcoord_chaos.run(lambda: Variable("pid").set(int(file.read().split()[0])), kinds=())
    pytest.fail("as it must")


@pytest.mark.raftcoord_seeds(1)
def test_get_on_empty_queue_blocks_forever(raftcoord_chaos: Any) -> None:
    Queue("orders").get()


@pytest.mark.raftcoord_seeds(1)
def test_replica_failure_fails_chaos_run(raftcoord_chaos: Any) -> None:
    replica = raftcoord_chaos._world.replicas["r2"]
    replica.server._on_engine_failure(RuntimeError("as if it were broken"))
    time.sleep(1)


def test_records_its_default_names(raftcoord_chaos: Any) -> None:
    names = []

    async def program() -> None:
        async def write_late() -> None:
            await asyncio.sleep(1)
            await aio.Variable("result").set(1)

        jobs = aio.Queue[str]("jobs")
        await jobs.put("job", group="one")
        async with jobs.claim() as claim:
            leftover = asyncio.create_task(write_late())
            await claim.nack()
        await (await jobs.claim()).ack()
        (refusal,) = await asyncio.gather(leftover, return_exceptions=True)
        with ThreadPoolExecutor() as pool:
            in_pool = pool.submit(lambda: threading.current_thread().name).result()
        names.extend([str(refusal), threading.Thread().name, in_pool])

    raftcoord_chaos.run(program, kinds=())
    Path(os.environ["NAMES"]).write_text("\n".join(names))
