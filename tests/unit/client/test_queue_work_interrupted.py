"""Ctrl-C at any point of a blocking `work` is raised, leaves nothing claimed, and counts no delivery."""

import asyncio
import re
import threading

import pytest

import raftcoord
from raftcoord.sync import loop_thread
from tests.support import interrupting
from tests.support.interrupt_helpers import pytestmark  # noqa: F401
from tests.support.interrupting import everywhere
from tests.support.server_harness import serving

ITEMS, FAILING = {0, 1, 2}, 1
# An interrupt in these functions can corrupt a lock that other threads need.
LOCKING = re.compile(
    r" (Condition\.(__enter__|wait)|Event\.(wait|set)|Thread\.(start|join)|Logger\.|Handler\.)"
)


class CtrlC(KeyboardInterrupt):
    pass


@pytest.fixture(autouse=True)
def _interrupt_like_ctrl_c(monkeypatch):
    monkeypatch.setattr(interrupting, "Interrupt", CtrlC)


@pytest.mark.slow
@pytest.mark.parametrize("concurrency", [1, 2])
async def test_work_is_interrupted_at_every_point(tmp_path, concurrency):
    def handler(claim):
        ran.append(value := claim.value)
        if value == FAILING:
            raise ValueError

    def sweep(jobs):
        jobs.put_many(ITEMS)
        points = []
        for where in everywhere(lambda: jobs.work(handler, concurrency=concurrency, timeout=0), "._work"):
            points.append(where)
            started = list(ran)
            raftcoord.Variable("barrier", jobs.client).set(0)  # behind the undoing of an abandoned claim
            assert not jobs.claimed(), where
            items = [*jobs.items(), *jobs.items(delayed=True)]
            assert {item.value for item in items} | set(ran) == ITEMS, where
            assert all(item.deliveries <= (item.value == FAILING in ran) for item in items), where
            assert ran == started, where
            ran.clear()
            jobs.clear()
            jobs.put_many(ITEMS)
        return points

    def run(address):
        with raftcoord.Client(address, set_as_default=False) as client:
            return sweep(raftcoord.Queue("jobs", client=client, retry_delay="1h"))

    ran = []
    async with serving(tmp_path) as server:
        points = await asyncio.to_thread(run, server.config.listen)
    assert len(points) > 100
    assert not list(filter(LOCKING.search, points))


def test_interrupt_while_the_loop_thread_starts_is_not_hidden(monkeypatch):
    class SlowToStart:
        def __init__(self, target, name):
            created.append(target.__self__)

        def start(self):
            threading.Event().wait(0)  # like `Thread.start`, if the new thread has not run yet

    class InterruptedAfterRelease(threading.Condition):
        def _release_save(self):
            super()._release_save()
            raise CtrlC

    created = []
    monkeypatch.setattr(loop_thread.green, "native_thread", SlowToStart)
    try:
        assert list(everywhere(loop_thread.LoopThread, "Event.wait"))
        # The sweep can skip this point, after which the lock is released twice, so it is forced here.
        event = threading.Event()
        event._cond = InterruptedAfterRelease(threading.Lock())
        monkeypatch.setattr(SlowToStart, "start", lambda self: event.wait(0))
        with pytest.raises(CtrlC):
            loop_thread.LoopThread()
    finally:
        for thread in created:
            loop_thread.forking.unwatch(thread)
            thread.loop.close()
