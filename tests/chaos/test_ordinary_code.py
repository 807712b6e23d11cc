"""Standard library calls are simulated, and those that cannot be simulated are rejected."""

import asyncio
import concurrent.futures
import concurrent.interpreters
import contextlib
import contextvars
import datetime
import os
import pickle
import queue
import random
import secrets
import socket
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest

from raftcoord import Client, Lock, Queue, RaftcoordError, Variable, aio
from raftcoord.client.session.holder_lookups import HolderLookups
from raftcoord.client.session.stall_monitor import StallMonitor
from simulator.faults.tokens import token_of

pytestmark = [pytest.mark.slow, pytest.mark.raftcoord_seeds(2)]
LONG_S = 50
IMPORTED = uuid.uuid1(), uuid.uuid6(), uuid.uuid7()  # at the real time


def test_chaos_simulates_clocks_dates_and_randomness(raftcoord_chaos: Any) -> None:
    drawn = []

    def program() -> None:
        clocks = (time.time, time.monotonic, time.perf_counter, lambda: time.time_ns() / 1e9)
        before = [clock() for clock in clocks]
        time.sleep(LONG_S)
        assert [clock() - then for clock, then in zip(clocks, before, strict=True)] == pytest.approx(
            [LONG_S] * len(clocks), abs=0.1
        )
        now = datetime.datetime.now(datetime.UTC)
        assert now.timestamp() == pytest.approx(time.time(), abs=0.001)
        assert now.date() == datetime.date.today() == datetime.date(2026, 1, 1)
        assert datetime.datetime.today().timestamp() == pytest.approx(time.time(), abs=0.001)
        assert time.strftime("%Y") == "2026"
        assert isinstance(now, datetime.datetime)
        assert isinstance(now, datetime.date)
        assert pickle.loads(pickle.dumps(now)) == now  # noqa: S301
        Variable("now").set(now)
        assert Variable("now").get() == now
        drawn.extend([random.random(), random.Random().random(), uuid.uuid4(), uuid.uuid1()])
        drawn.extend([secrets.token_hex(), os.urandom(8)])

    raftcoord_chaos.run(program, kinds=())
    assert len(set(drawn)) == 6


def test_chaos_simulates_the_time_in_uuids(raftcoord_chaos: Any) -> None:
    def program() -> None:
        since_1582_s = 12_219_292_800
        times_s = [make().time / 1e7 - since_1582_s for make in (uuid.uuid1, uuid.uuid6)]
        assert [*times_s, uuid.uuid7().time / 1e3] == pytest.approx([time.time()] * 3, abs=0.01)
        Variable("id").set(uuid.uuid7())

    raftcoord_chaos.run(program, kinds=())


@pytest.mark.parametrize("inherits", [False, True])
def test_chaos_runs_thread_in_its_context(raftcoord_chaos: Any, inherits: bool) -> None:
    tenant = contextvars.ContextVar("tenant", default="none")

    def program() -> None:
        seen = []
        tenant.set("anna")
        copied = contextvars.copy_context()
        tenant.set("ben")
        flags = {name: getattr(sys.flags, name) for name in dir(sys.flags) if not name.startswith("_")}
        for context in (copied, contextvars.Context(), None):
            thread = threading.Thread(target=lambda: seen.append(tenant.get()), context=context)
            with mock.patch("sys.flags", mock.Mock(**flags | {"thread_inherit_context": inherits})):
                thread.start()
            thread.join()
        Variable("seen").set(seen)

    raftcoord_chaos.run(program, kinds=())
    assert Variable("seen").get() == ["anna", "none", "ben" if inherits else "none"]


def test_chaos_simulates_threads_locks_and_thread_pools(raftcoord_chaos: Any) -> None:
    number = Variable("n")
    lock_of_module = threading.Lock()

    def program() -> None:
        results: queue.Queue[int] = queue.Queue()

        def count(by: int) -> None:
            with lock_of_module:
                before = number.get(default=0)
                time.sleep(0.01)
                number.set(before + by)
            results.put(by)

        threads = [threading.Thread(target=count, args=(by,)) for by in (1, 10, 100)]
        for thread in threads:
            thread.start()
        assert all(thread.is_alive() for thread in threads)
        for thread in threads:
            thread.join()
        assert sum(results.get() for _ in threads) == number.get() == 111
        with concurrent.futures.ThreadPoolExecutor(4) as pool:
            assert sorted(pool.map(number.add, [1] * 8)) == list(range(112, 120))
        event = threading.Event()
        threading.Timer(5, event.set).start()
        assert not event.wait(1)
        assert event.wait()
        with pytest.raises(queue.Empty):
            results.get(timeout=1)

    raftcoord_chaos.run(program, kinds=())


def test_chaos_simulates_asyncio_tasks_and_timeouts(raftcoord_chaos: Any) -> None:
    async def count() -> int:
        await asyncio.sleep(random.random())
        return await aio.Variable("n").add(1)

    async def program() -> None:
        async with aio.Client():
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(count()) for _ in range(5)]
            assert sorted(task.result() for task in tasks) == [1, 2, 3, 4, 5]
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(1):
                    await asyncio.sleep(LONG_S)
            assert await asyncio.to_thread(Variable("n").add, 1) == 6
            time.sleep(0.1)  # noqa: ASYNC251  # as some applications do

    raftcoord_chaos.run(program, lambda: asyncio.run(asyncio.sleep(1)), kinds=())


def test_chaos_supports_one_event_loop_per_request(raftcoord_chaos: Any) -> None:
    lock = aio.Lock("stock")  # its client is shared by the simulated processes

    async def view() -> None:
        async with lock:
            await aio.Variable("orders").add()

    def server() -> None:
        asyncio.run(view())
        asyncio.run(view())
        request = threading.Thread(target=asyncio.run, args=(view(),))
        request.start()
        request.join()

    raftcoord_chaos.run(server, server, kinds=())
    assert Variable("orders").get() == 6


@pytest.mark.parametrize(
    ("refused", "instead"),
    [
        (lambda: socket.create_connection(("127.0.0.1", 9)), "table"),
        (lambda: subprocess.run(["true"], check=True), "stub it in the test"),
        (lambda: os.fork(), "pass the function to `run`"),
        (lambda: concurrent.interpreters.create(), "use a thread"),
    ],
)
def test_chaos_rejects_calls_that_cannot_be_simulated(
    raftcoord_chaos: Any, refused: Callable[[], object], instead: str
) -> None:
    with pytest.raises(RuntimeError, match=f"not simulated: .*{instead}"):
        raftcoord_chaos.run(refused, kinds=())


@pytest.mark.filterwarnings("ignore:`until=` was already true")
def test_chaos_fails_worker_that_does_not_finish_in_time(raftcoord_chaos: Any) -> None:
    with pytest.raises(AssertionError, match="sleeper did not finish within 5 s of the last fault"):
        raftcoord_chaos.run(sleeper, kinds=(), timeout=5)
    raftcoord_chaos.run(sleeper, until=lambda: True)


def sleeper() -> None:
    with Client():
        time.sleep(LONG_S)


def test_chaos_routes_production_address_and_token_to_simulated_cluster(raftcoord_chaos: Any) -> None:
    def program() -> None:
        with Client("db1.example:7400,db2.example:7400", token=token_of("web").text) as client:
            Variable("n", client=client).add(1)

    raftcoord_chaos.run(program, kinds=())
    assert Variable("n").get() == 1


def test_chaos_cause_injects_fault_at_time_or_after_operation(raftcoord_chaos: Any) -> None:
    starts = []

    def program() -> None:
        starts.append(time.time())
        with Client(session_ttl="1s"):
            Variable("n").add(1)
            time.sleep(2)

    raftcoord_chaos.cause("kill", after="variable 'n': add")
    raftcoord_chaos.cause("kill", at="1s")
    raftcoord_chaos.run(program, kinds=())
    assert len(starts) == 3
    assert Variable("n").get() == 3
    with pytest.raises(ValueError, match="unknown fault kind 'flood': choose from 'kill', "):
        raftcoord_chaos.cause("flood")


def test_chaos_fault_with_huge_duration_lasts_for_the_whole_run(raftcoord_chaos: Any) -> None:
    raftcoord_chaos.cause("slow_network", lasts=1e308)
    raftcoord_chaos.run(lambda: Variable("n").set(1), kinds=())
    assert Variable("n").get() == 1


@pytest.mark.parametrize("kind", ["slow_disk", "slow_network"])
def test_chaos_slow_fault_delays_writes_only_while_it_lasts(raftcoord_chaos: Any, kind: str) -> None:
    took_s = []

    def worker() -> None:
        began_s = time.monotonic()
        for start_s in (0.5, 2, 6):
            time.sleep(began_s + start_s - time.monotonic())
            for _ in range(5):
                Variable("n").add(1)
            took_s.append(time.monotonic() - began_s - start_s)

    raftcoord_chaos.cause(kind, at="1.9s", lasts="3s")
    raftcoord_chaos.run(worker, kinds=())
    before_s, during_s, after_s = took_s
    assert max(before_s, after_s) < during_s / 2


def test_on_lost_callback_runs_after_each_loss_and_may_block(raftcoord_chaos: Any) -> None:
    losses = []

    def worker() -> None:
        for name in "ab":
            with Client(session_ttl="1s"):
                Lock(name, on_lost=lambda name=name: (time.sleep(0.1), losses.append(name))).acquire()
                raftcoord_chaos.cause("partition", lasts="3s")
                time.sleep(5)

    raftcoord_chaos.run(worker, kinds=())
    assert losses == ["a", "b"]


def test_chaos_cause_ignores_matching_operations_before_start_time(raftcoord_chaos: Any) -> None:
    seen = []

    def worker() -> None:
        while len(seen) < 3:
            seen.append(Variable("n").add(1))
            time.sleep(2)

    Variable("n").set(0)
    raftcoord_chaos.cause("kill", at="1s", after="add")
    raftcoord_chaos.run(worker, kinds=())
    assert seen == [1, 3, 4]


@pytest.mark.filterwarnings("ignore:the test never calls `run`")
def test_chaos_cause_rejects_target_that_is_not_worker(raftcoord_chaos: Any) -> None:
    raftcoord_chaos.cause("kill", program=sleeper)
    with pytest.raises(ValueError, match="sleeper, is not a worker"):
        raftcoord_chaos.run(lambda: None)


def test_chaos_cause_accepts_public_operation_names(raftcoord_chaos: Any) -> None:
    Queue("orders").put(7)
    raftcoord_chaos.cause("pause", after="queue 'orders': claim → 7", lasts="3s")
    start_s = time.monotonic()
    raftcoord_chaos.run(lambda: Queue("orders").claim().ack(), kinds=())
    assert time.monotonic() - start_s > 3


def test_chaos_neither_looks_up_nor_reports_a_stalled_lock(
    raftcoord_chaos: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A lookup would be a new injection point, and would change what a saved seed does."""
    used = []
    monkeypatch.setattr(StallMonitor, "tick", lambda self: used.append(self))
    monkeypatch.setattr(HolderLookups, "drop_expired", lambda self: used.append(self))

    def program() -> None:
        with (
            Client(),
            contextlib.suppress(RaftcoordError),
            Lock("report"),
            Lock("report").hold(timeout=2),
        ):
            pass

    raftcoord_chaos.run(program)
    assert used == []
