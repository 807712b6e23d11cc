"""The queue workload's prefetching consumers: an item leaves its queue only after its work has finished.

The loop does not report its acknowledgments, so a finished item may or may not be delivered again.
"""

import asyncio
import contextlib
import inspect
from collections.abc import Iterator, Sequence
from typing import Any, Final

from jepsen_tests.clients.worker import Worker
from jepsen_tests.history import Call
from jepsen_tests.workloads.workload import Problem
from raftcoord import RaftcoordError

SHARE: Final = 0.1
PUT: Final = "put_for_prefetch"  # the value is a list of items
NEXT: Final = "next_prefetched"  # the result is an item, or None at the end of the loop
FINISH: Final = "finish_prefetched"  # leaves the block normally; the value is the item
FUNCTIONS: Final = frozenset({PUT, NEXT, FINISH})
_WAIT_S: Final = 0.1
_WORK_S: Final = (0.0, 0.0, 0.0, 0.02, 0.15)
_ITEMS: Final = 4  # per put and per loop; failures leave a surplus for the final drain


async def step(worker: Worker) -> None:
    """Put items, or process a few. The HTTP API and older releases cannot prefetch, and do nothing."""
    key = worker.key("prefetch")
    queue = await worker.objects.make_handle("Queue", key, needs=("claims",))
    if not hasattr(queue, "stop_claims") or not worker.take_call_budget(key):
        return
    if worker.rng.random() < 0.5:
        items = [worker.new_value() for _ in range(_ITEMS)]
        await worker.call(PUT, key, items, worker.objects.invoke(queue.put_many, items))
        return
    loop = queue.claims(_WAIT_S, prefetch=worker.rng.randint(2, 2 * _ITEMS))
    with contextlib.suppress(RaftcoordError):
        for _ in range(_ITEMS):
            if not await _process_next(worker, key, loop):
                break
    await worker.objects.invoke(loop.aclose if inspect.isasyncgen(loop) else loop.close)


async def _process_next(worker: Worker, key: str, loop: Any) -> bool:
    invoke, is_async = worker.objects.invoke, inspect.isasyncgen(loop)
    claim: Any = None

    async def take() -> Any:
        nonlocal claim
        claim = await invoke(anext if is_async else next, loop, None)
        return claim and claim.value

    if not (await worker.call(NEXT, key, None, take())).is_ok or claim is None:
        return False
    await invoke(claim.__aenter__ if is_async else claim.__enter__)
    await asyncio.sleep(worker.rng.choice(_WORK_S))
    if worker.rng.random() < 0.2:
        await invoke(claim.nack, 0)
    else:
        leave = invoke(claim.__aexit__ if is_async else claim.__exit__, None, None, None)
        await worker.call(FINISH, key, claim.value, leave)
    return True


def check(calls: Sequence[Call], final_drain: Call) -> Iterator[Problem]:
    """Check the calls on one queue."""
    delivered = {call.result for call in calls if call.f == NEXT and call.type == "ok"} - {None}
    finished = {call.value for call in calls if call.f == FINISH}
    yield from check_finished([call for call in calls if call.f == PUT], delivered, finished, final_drain)


def check_finished(
    puts: Sequence[Call], delivered: set[Any], finished: set[Any], final_drain: Call
) -> Iterator[Problem]:
    """Check that each delivered item was put, and that each item was finished or is still in its queue."""
    puts = [put for put in puts if put.type != "fail"]
    left = set(final_drain.result)
    seen = delivered | left
    if strays := seen.difference(*(put.value for put in puts)):
        yield Problem(what=final_drain.key, text=f"delivered but never put: {sorted(strays)}")
    for put in puts:
        if (put.type == "ok" or seen.intersection(put.value)) and (lost := set(put.value) - finished - left):
            text = f"lost before their work finished: {sorted(lost)}"
            yield Problem(what=put.key, text=text, calls=[put, final_drain], lost=put)
