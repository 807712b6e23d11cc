"""Workload and history check for fenced locks. Only the scenario `paused_holders` uses them.

Each call appends its own value to a list in a variable, with a read and a write under a fenced lock.

Checked invariants:
  1. The final list contains the value of every block that ended normally.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, Final

from raftcoord import aio
from raftcoord.protocol.values import pack_name, unpack_value
from raftcoord.testing.world.violation import Violation
from simulator.caller import Caller, step_timeout_s
from simulator.kind import Call, Kind
from simulator.kinds.variable import Variables
from simulator.model.store import Model
from simulator.records import History, Record
from simulator.scenarios.scenario import Step

# By `Step.name`. Each takes the client, and returns a method that takes a timeout and returns a block.
BLOCKS: Final[dict[str, Callable[[aio.Client], Any]]] = {
    "fenced lock": lambda client: aio.Lock("fenced", client).hold,
    "fenced rwlock": lambda client: aio.RWLock("fenced", client).write,
    "fenced election": lambda client: aio.Election("fenced", None, client).hold,
    "fenced semaphore": lambda client: aio.Semaphore(1, "fenced", client, fenced=True).hold,
}
_WORK_STEPS: Final = 5
_DIRECT, _CHILD_TASK, _PIPELINE = range(1, 4)
WRITE_STYLES: Final = (_DIRECT, _CHILD_TASK, _PIPELINE)  # the values of `Step.count`


async def _append(caller: Caller, step: Step, value: str) -> None:
    client = caller.objects.client
    variable = aio.Variable[list[str]](step.name, client)
    acknowledged: list[str] = []

    async def work() -> None:
        # The pipeline outlives the lock, so the release has to flush it.
        async with client.pipeline() as pipeline, BLOCKS[step.name](client)(step_timeout_s(step)):
            values = [*await variable.get(default=[]), value]
            for _ in range(_WORK_STEPS):  # a single sleep would be over as soon as a pause ends
                await asyncio.sleep(step.hold_ms / 1000 / _WORK_STEPS)
            if step.count == _PIPELINE:
                for _ in range(_WORK_STEPS):  # each takes its own request, and delays the set
                    await pipeline.add(aio.Variable("fenced steps", client))
                await pipeline.set(variable, values)
            else:
                write = variable.set(values)
                await (asyncio.create_task(write) if step.count == _CHILD_TASK else write)
        acknowledged.append(value)

    await caller.call(step, "fenced_append", acknowledged, work())


def _check(records: list[Record], model: Model, fair_clocks: bool) -> Iterable[History]:
    for record in records:
        if record.kind == "fenced_append":
            variable = model.of(Variables).table.get(pack_name(record.name))
            final = [] if variable is None else unpack_value(variable.value)
            if not set(record.argument) <= set(final):
                raise Violation("no lost update", f"the final list lacks the value of {record}: {final}")
    return ()


CALLS: Final = (Call("fenced_append", 1, _append),)
KIND: Final = Kind(models=(), themes=(), check=_check)
