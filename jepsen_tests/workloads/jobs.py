"""The queue workload's `Queue.work` consumers: an item leaves its queue only after its handler has returned.

The worker does not report its acknowledgments, so a finished item may or may not be delivered again.
"""

import asyncio
import contextlib
import inspect
import time
from collections.abc import Iterator, Sequence
from typing import Any, Final

from jepsen_tests.clients.worker import Worker
from jepsen_tests.history import Call
from jepsen_tests.workloads.job_ids import job_id_of
from jepsen_tests.workloads.prefetch import check_finished
from jepsen_tests.workloads.workload import Problem

SHARE: Final = 0.1
PUT: Final = "put_for_work"  # the value is a list of items
WORK: Final = "work"  # the value is the concurrency
START: Final = "start_job"  # a handler's note; the value is [item, running jobs, concurrency, job id]
FINISH: Final = "finish_job"  # a handler's note, just before it returns; the value is the item
FUNCTIONS: Final = frozenset({PUT, WORK, START, FINISH})
_IDLE_S: Final = 0.05
_WORK_S: Final = (0.0, 0.0, 0.0, 0.02, 0.15)
_ITEMS: Final = 4  # per put; a worker stops after as many, which leaves a surplus for the final drain


class JobFailed(Exception):
    """A handler's deliberate failure."""


async def step(worker: Worker) -> None:
    """Put items, or work on a few. The HTTP client has no `work`, and does nothing."""
    key = worker.key("work")
    queue = await worker.objects.make_handle("Queue", key, retry_delay=0)
    if not hasattr(queue, "work") or not worker.take_call_budget(key):
        return
    if worker.rng.random() < 0.5:
        items = [worker.new_value() for _ in range(_ITEMS)]
        await worker.call(PUT, key, items, worker.objects.invoke(queue.put_many, items))
        return
    concurrency, started, running = worker.rng.choice((1, 3)), list[int](), set[int]()

    @contextlib.contextmanager
    def job(claim: Any) -> Iterator[float]:
        item, fence = claim.value, claim.fence
        started.append(item)
        running.add(fence)
        try:
            worker.note(START, key, [item, len(running), concurrency, job_id_of(claim)])
            if len(started) >= _ITEMS:
                queue.stop_claims()
            yield worker.rng.choice(_WORK_S)
            if worker.rng.random() < 0.2:
                raise JobFailed
            worker.note(FINISH, key, item)
        finally:
            running.discard(fence)

    def handle(claim: Any) -> None:
        with job(claim) as duration_s:
            time.sleep(duration_s)

    async def handle_async(claim: Any) -> None:
        with job(claim) as duration_s:
            await asyncio.sleep(duration_s)

    handler = handle_async if inspect.iscoroutinefunction(queue.work) else handle
    work = worker.objects.invoke(queue.work, handler, concurrency=concurrency, timeout=_IDLE_S)
    await worker.call(WORK, key, concurrency, work, requests=_ITEMS)


def check(calls: Sequence[Call], final_drain: Call) -> Iterator[Problem]:
    """Check the calls on one queue."""
    starts = [call for call in calls if call.f == START]
    for start in starts:
        running, concurrency = start.value[1:3]
        if running > concurrency:
            text = f"{running} jobs ran at once, with a concurrency of {concurrency}"
            yield Problem(what=start.key, text=text, calls=[start])
    puts = [call for call in calls if call.f == PUT]
    finished = {call.value for call in calls if call.f == FINISH}
    yield from check_finished(puts, {start.value[0] for start in starts}, finished, final_drain)
