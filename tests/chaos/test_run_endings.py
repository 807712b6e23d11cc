"""How `run` ends: the last call of `until`, restarts, crash loops and deadlocks."""

import asyncio
import contextlib
import functools
import re
import sqlite3
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

from raftcoord import Client, Lock, LockLost, Queue, Variable, aio
from raftcoord.testing.chaos.crash_loop import CrashStreak
from raftcoord.testing.chaos.run import NotEnded

pytestmark = [pytest.mark.slow, pytest.mark.raftcoord_seeds(0)]
Run = Callable[..., None]


@pytest.fixture
def run(raftcoord_chaos: Any) -> Run:
    return functools.partial(raftcoord_chaos.run, kinds=())


def count() -> None:
    Variable("n").add()


def count_forever() -> None:
    while True:
        count()
        time.sleep(0.5)


def test_true_until_stops_every_worker_before_timeout(run: Run) -> None:
    Variable("n").set(0)
    run(count_forever, count_forever, until=lambda: Variable("n").get() >= 4)
    time.sleep(2)
    assert Variable("n").get() == 4


def test_timeout_suggests_until_only_if_run_has_none(run: Run) -> None:
    with pytest.raises(NotEnded, match=r"^count_forever did not finish within 1 s .*: pass `until=`"):
        run(count_forever, timeout=1)
    with pytest.raises(NotEnded, match=r"^`until=` was still false 1 s after the last fault"):
        run(count_forever, until=bool, timeout=1)


def test_last_until_that_is_false_raises_or_waits_only_warns(raftcoord_chaos: Any, run: Run) -> None:
    async def wait_in_task() -> None:
        async with aio.Client():
            await aio.Queue("results").get()

    def retry_forever() -> None:
        while True:
            with contextlib.suppress(Exception):
                time.sleep(1)

    def warning_of(last_call: Callable[[], object]) -> str:
        calls = iter([bool, last_call])
        run(count, until=lambda: next(calls)())
        return raftcoord_chaos.audit.warnings.pop()

    assert "all workers returned while `until=` was still false, " in warning_of(bool)
    assert "last call raised ZeroDivisionError at test_run_endings.py" in warning_of(lambda: 1 / 0)
    assert "last call raised Failed" in warning_of(pytest.fail)
    ended = threading.Event()
    in_thread = functools.partial(asyncio.to_thread, ended.wait)
    for wait in (Queue("results").get, wait_in_task, retry_forever, in_thread):
        assert "last call did not return" in warning_of(wait)
    ended.set()
    Queue("results").put(1)
    assert Queue("results").qsize() == 1, "an abandoned call took the item"


def test_last_until_runs_on_test_thread_after_faults_end(raftcoord_chaos: Any, run: Run) -> None:
    def worker() -> None:
        with Client():
            count()
        raftcoord_chaos.cause("cluster_power_loss", lasts="10m")
        time.sleep(0.5)
        done.append(True)

    done: list[bool] = []
    with contextlib.closing(sqlite3.connect(":memory:")) as database:  # which only this thread may use
        run(worker, until=lambda: done and database.execute("select 1") and Variable("n").get())
    time.sleep(11)  # the last call's time limit does not interrupt the test


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_task_group_restarts_worker_only_for_raftcoord_errors_after_fault(
    raftcoord_chaos: Any, run: Run
) -> None:
    def raise_once(*errors: Exception) -> Callable[[], None]:
        groups = [ExceptionGroup("outer", [ExceptionGroup("inner", errors)])]

        def worker() -> None:
            count()
            if groups:
                raise groups.pop()

        return worker

    def in_thread() -> None:
        thread = threading.Thread(target=raise_once(LockLost("lost")))
        thread.start()
        thread.join()

    async def consume() -> None:
        async for claim in aio.Queue("jobs").claims():
            async with claim:
                await asyncio.sleep(0.2)

    async def consumers() -> None:
        async with aio.Client(session_ttl="1s"), asyncio.TaskGroup() as group:
            group.create_task(consume())
            group.create_task(consume())

    with pytest.raises(ExceptionGroup):
        run(raise_once(LockLost("lost")))
    Queue("jobs").put_many(range(3))
    raftcoord_chaos.cause("pause", at="0.15s", lasts="3s")
    run(consumers, until=lambda: not Queue("jobs").unfinished())
    run(raise_once(LockLost("lost")))
    run(in_thread)  # without a ChaosWarning
    with pytest.raises(ExceptionGroup):
        run(raise_once(LockLost("lost"), KeyError()))


def starved() -> None:
    count()
    Queue("empty").get(timeout=0)


def gives_up() -> None:
    try:
        starved()
    except TimeoutError:
        sys.exit(3)


def poisoned() -> None:
    with Client(), Queue("jobs", retry_delay=0).claim():
        sys.exit(1)


def unconfirmed() -> None:
    Client(session_ttl="1s").__enter__()
    Queue("loans").get()
    sys.exit(2)  # so soon that the item is redelivered


def test_crash_loops_end_run_with_short_trace(raftcoord_chaos: Any, run: Run) -> None:
    Queue("jobs").put(1)
    Queue("loans").put_many(range(10))
    workers = starved, poisoned, unconfirmed, gives_up
    start = time.time()
    with pytest.raises(NotEnded) as caught:
        run(*workers, lambda: (time.sleep(50), pytest.fail("no end")), timeout=1.5)
    assert time.time() > start + 30
    assert re.findall(
        r"(\w+) is in a crash loop: .* recently: (raises|exits with \d)", str(caught.value)
    ) == [
        ("starved", "raises"),
        ("poisoned", "exits with 1"),
        ("unconfirmed", "exits with 2"),
        ("gives_up", "exits with 3"),
    ]
    assert "timeout=" not in str(caught.value)
    assert sum(line.is_fault for line in raftcoord_chaos._timeline.lines) == len(workers) * 20


@pytest.mark.parametrize(
    ("crashes", "duration_s", "timeout_s", "is_loop"),
    [(21, 41, 2, True), (20, 999, 2, False), (99, 40, 2, False), (21, 121, 600, True), (99, 120, 600, False)],
)
def test_crash_loop_limits(crashes: int, duration_s: int, timeout_s: int, is_loop: bool) -> None:
    streak = CrashStreak(first_s=7)
    for _ in range(crashes):
        streak.add(7 + duration_s, "exits with 1")
    assert streak.is_loop(timeout_s) == is_loop


def take() -> None:
    Queue("jobs").get()
    time.sleep(0.05)


def acknowledge() -> None:
    Queue("jobs").claim().ack()


def acknowledge_in_background() -> None:
    with Client():
        for claim in Queue("jobs").claims(prefetch=2):
            with claim:
                pass
            break


def acknowledge_in_transaction() -> None:
    with Client() as client:
        claim = Queue("jobs").claim()
        client.transact(lambda transaction: transaction.ack(claim))


@pytest.mark.filterwarnings("ignore:worker.* crashed with SystemExit")
def test_worker_that_exits_after_each_job_is_in_no_crash_loop(run: Run) -> None:
    for job in (take, acknowledge, acknowledge_in_background, acknowledge_in_transaction):
        Queue("jobs").put_many(range(60))
        run(lambda job=job: (job(), sys.exit(75)), until=lambda: not Queue("jobs").unfinished(), timeout=1.2)


@pytest.mark.filterwarnings("ignore:worker.* crashed with SystemExit")
def test_worker_that_exits_after_each_write_is_in_no_crash_loop(raftcoord_chaos: Any, run: Run) -> None:
    for job in (lambda: Variable("n").add(), lambda: raftcoord_chaos.table.change(0, lambda n: (n or 0) + 1)):
        run(lambda job=job: sys.exit(job() < 60), timeout=1.2)


@pytest.mark.filterwarnings("ignore:worker.* crashed with SystemExit")
def test_crashes_extend_run_at_first_and_again_after_fault(raftcoord_chaos: Any, run: Run) -> None:
    start = time.time()
    raftcoord_chaos.cause("slow_disk", at=35)
    run(lambda: (Lock("a").locked(), sys.exit(time.time() < start + 70)), timeout=2)


def test_deadlock_lists_only_pending_calls(run: Run) -> None:
    def worker(first: str, second: str) -> None:
        with Lock(first):
            time.sleep(1)
            Lock(second).acquire()

    with pytest.raises(NotEnded) as caught:
        run(lambda: worker("a", "b"), lambda: worker("b", "a"), count, timeout=2)
    assert str(caught.value).splitlines()[1:] == [
        "worker 1 is waiting in lock 'b': acquire",
        "worker 2 is waiting in lock 'a': acquire",
    ]
