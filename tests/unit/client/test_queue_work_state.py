"""What the jobs of `Queue.work` inherit from their caller, and what they leave in memory."""

import asyncio
import contextvars
import gc
import logging
import threading
import weakref

import pytest

import raftcoord
from raftcoord.client import logs
from raftcoord.client.fencing import context as fencing
from raftcoord.objects.queue.client import work as work_module
from tests.support.autojump_loop import let_pass, until

blocking_only = pytest.mark.parametrize("form", ["blocking"])
slots = pytest.mark.parametrize("concurrency", [1, 3])


async def fail(claim):
    raise ValueError("no")


class Data:
    """Stands for a handler's large local variable."""


@slots
async def test_failed_jobs_free_their_locals_although_the_log_is_slow(rig, concurrency, monkeypatch):
    def blocking(claim):
        alive.add(data := Data())
        counts.append(len(alive))
        raise ValueError(bool(data))

    async def handler(claim):
        blocking(claim)

    class Slow(logging.Handler):
        def emit(self, record):
            may_log.wait()
            logged.append(record.exc_info[0])

    alive, counts, logged, may_log = weakref.WeakSet(), [], [], threading.Event()
    monkeypatch.setattr(work_module.logger, "handlers", [Slow()])
    monkeypatch.setattr(work_module.logger, "propagate", False)  # pytest would keep the records
    await rig.fill(20, retry_delay="1h")
    gc.disable()
    try:
        task = rig.work(
            blocking if rig.is_blocking else handler, as_is=True, concurrency=concurrency, timeout=0
        )
        if rig.is_blocking:  # the asyncio form logs on this loop, so no job can overtake its log
            await until(lambda: len(counts) >= concurrency)
            await let_pass(0.05)
            assert len(counts) == concurrency
        may_log.set()
        await task
        assert (logged, len(alive)) == ([ValueError] * 20, 0)
    finally:
        may_log.set()
        gc.enable()
    assert max(counts) <= concurrency + 1


@slots
async def test_item_is_nacked_although_the_log_handler_fails(rig, concurrency, monkeypatch):
    class Broken(logging.Handler):
        def emit(self, record):
            raise OSError

    monkeypatch.setattr(work_module.logger, "handlers", [Broken()])
    await rig.fill(2, retry_delay="1h")
    await rig.work(fail, concurrency=concurrency, timeout=0)
    assert await rig.left() == {0: 1, 1: 1}


@blocking_only
@slots
async def test_only_an_inline_job_has_a_copy_of_the_callers_context(rig, concurrency):
    def handler(claim):
        seen.append((tenant.get(None), threading.current_thread().name.startswith("raftcoord-job")))
        tenant.set("leaked")

    seen, tenant = [], contextvars.ContextVar("tenant")
    tenant.set("caller")
    await rig.fill(6)
    await rig.work(handler, as_is=True, concurrency=concurrency, timeout=0)
    assert seen == [("caller", False) if concurrency == 1 else (None, True)] * 6
    await until(lambda: not any(each.name.startswith("raftcoord-job-") for each in threading.enumerate()))


@blocking_only
async def test_job_in_a_thread_has_the_callers_client_and_fence(rig):
    def handler(claim):
        seen.append((raftcoord.Variable("x").client, len(fencing.current.get().fences)))

    def run():
        with raftcoord.Client(rig.server.config.listen) as client, raftcoord.Lock("worker"):
            raftcoord.Queue("jobs").work(handler, concurrency=2, timeout=0)
        return client

    seen = []
    await rig.fill(2)
    empty = contextvars.Context()  # the main thread's context has the fences that earlier tests left held
    assert seen == [(await asyncio.to_thread(empty.run, run), 1)] * 2


async def test_loop_that_runs_its_own_log_handlers_waits_for_no_thread():
    """A simulated run would otherwise depend on real time, and not replay."""
    with pytest.raises(StopIteration):
        logs.records_handled().send(None)
