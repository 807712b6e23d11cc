"""Workload for writes into the reserve above the quota, as the task brokers make them.

Only the scenario `reserve_writes` uses it. The model checks which writes the store accepts, and their
results. This module checks that a write that is sent again takes effect once.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final

from raftcoord import aio
from raftcoord.brokers.quota import using_reserve
from simulator.caller import Caller, step_timeout_s
from simulator.kind import Call
from simulator.records import Outcome, Record, succeeded
from simulator.scenarios.scenario import Step


async def _call(caller: Caller, step: Step, work: Callable[[], Awaitable[Any]]) -> Record:
    """Make a call that may use the reserve, and waits up to `hold_ms` while the reserve is exhausted."""
    now = asyncio.get_running_loop().time
    until = now() + step.hold_ms / 1000

    async def with_reserve() -> Any:
        with using_reserve(lambda: now() < until):
            return await work()

    return await caller.call(step, step.kind, None, with_reserve())


async def _add(caller: Caller, step: Step, value: str) -> None:
    """Increment a private counter, which must count every success and no failure."""
    name, notes = f"{step.name}/{caller.host.name}.{caller.thread}", caller.host.notes
    least, most = notes.get(name, (0, 0))
    notes[name] = least, most + 1  # stands if the process is killed or the outcome is unknown
    record = await _call(caller, step, aio.Variable[int](name, caller.objects.client).add)
    if succeeded(record):
        if not least < record.result <= most + 1:
            caller.fail("once", f"{record} should have returned {least + 1} to {most + 1}")
        notes[name] = record.result, most + 1
    elif record.outcome is Outcome.FAILED:
        notes[name] = least, most


async def _set(caller: Caller, step: Step, value: str) -> None:
    variable = aio.Variable[str](step.name, caller.objects.client)
    works = (lambda: variable.set(value), lambda: variable.update(lambda _: value, default=""))
    await _call(caller, step, works[step.count % len(works)])


async def _enqueue(caller: Caller, step: Step, value: str) -> None:
    """Put an item into a bounded queue, or change the queue's options."""
    queue = aio.Queue[str](step.name, client=caller.objects.client)
    works = (
        lambda: queue.put(value, timeout=0.3),
        lambda: queue.put(value, timeout=0.3, priority=1),
        lambda: queue.put(value, timeout=0.3, ttl="1s"),
        lambda: queue.configure(maxsize=3),
        lambda: queue.configure(unused_ttl="1h"),
    )
    await _call(caller, step, works[step.count % len(works)])


async def _transact(caller: Caller, step: Step, value: str) -> None:
    """Put one or two items and set a variable, atomically."""
    client = caller.objects.client
    queue, variable = aio.Queue[str](step.name, client=client), aio.Variable[str](step.name, client)

    def change(transaction: aio.Transaction) -> None:
        for _ in range(1 + step.count % 2):
            transaction.put(queue, value)
        transaction.set(variable, value)

    await _call(caller, step, lambda: client.transact(change, "4s"))


async def _take(caller: Caller, step: Step, value: str) -> None:
    """Wait for an item, which makes room in the queue and in the store."""
    queue = aio.Queue[str](step.name, client=caller.objects.client)
    await caller.call(step, step.kind, None, queue.get(step_timeout_s(step)))


CALLS: Final = (
    Call("reserve_add", 2, _add),
    Call("reserve_set", 1, _set),
    Call("reserve_enqueue", 2, _enqueue),
    Call("reserve_transact", 1, _transact),
    Call("reserve_take", 4, _take, waits=True),
)
