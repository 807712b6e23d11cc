"""Workload and history check for pipelines. Only the scenario `busy_pipelines` uses them.

Each pipeline writes to its own queue, topic and variables, so their final state in the model shows which of
its calls took effect, even if its client was killed.

Checked invariants:
  1. The calls that took effect are a prefix of the calls that were made, each applied once and in order.
  2. That prefix includes every call that `Pipeline.done` counted, and all calls if the block ended normally.
"""

import asyncio
import contextlib
import itertools
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from raftcoord import aio
from raftcoord.protocol.errors import RaftcoordError, WrongType
from raftcoord.protocol.values import pack_name, unpack_value
from raftcoord.testing.world.scheduler import seeded_rng
from raftcoord.testing.world.violation import Violation
from simulator.caller import Caller, step_timeout_s
from simulator.kind import Call, Kind
from simulator.kinds.queue_model import Queues
from simulator.kinds.topic import Topics
from simulator.kinds.variable import Variables
from simulator.model.store import Model
from simulator.records import History, Record
from simulator.scenarios.scenario import Step

_WRITES: Final = {"put": 12, "publish": 6, "set": 6, "add": 6, "delete": 2, "add_to_text": 0.5}  # weights
_MAXSIZE: Final = 3


@dataclass
class _Progress:
    """One pipeline as its caller knows it. A call's value is its index in `calls`.

    Attributes:
        name: the name of the pipeline's queue, topic and variable.
        done: the number of calls that must have taken effect.
    """

    name: str
    calls: list[str] = field(default_factory=list)
    done: int = 0


@dataclass
class _State:
    """The contents of one pipeline's objects."""

    items: list[int] = field(default_factory=list)
    messages: list[int] = field(default_factory=list)
    variable: int | None = None

    def apply(self, call: str, value: int) -> None:
        match call:
            case "put":
                self.items.append(value)
            case "publish":
                self.messages.append(value)
            case "set":
                self.variable = value
            case "add":
                self.variable = (self.variable or 0) + value
            case "delete":
                self.variable = None


async def _write(caller: Caller, step: Step, progress: _Progress) -> None:
    """Make `step.count` random calls in one pipeline. `add_to_text` is a call that the cluster rejects."""
    client, name = caller.objects.client, progress.name
    queue, topic = aio.Queue[int](name, client=client), aio.Pub[int](name, client)
    variable, text = aio.Variable[int](name, client), aio.Variable[Any]("text", client)
    rng = seeded_rng(round(caller.host.now * 1e6), "pipeline", name)  # the time depends on the seed
    await text.set("not a number")
    pipeline = client.pipeline(timeout=step_timeout_s(step))
    try:
        async with pipeline:
            for value, call in enumerate(rng.choices(list(_WRITES), list(_WRITES.values()), k=step.count)):
                progress.calls.append(call)
                match call:
                    case "put":
                        await pipeline.put(queue, value)
                    case "publish":
                        await pipeline.publish(topic, value)
                    case "set":
                        await pipeline.set(variable, value)
                    case "add":
                        await pipeline.add(variable, value)
                    case "delete":
                        await pipeline.delete(variable)
                    case _:
                        await pipeline.add(text)
                if rng.random() < 0.2:
                    await asyncio.sleep(rng.choice((0, 0.002, 0.02)))
                progress.done = pipeline.done
        progress.done = step.count
    except WrongType:
        if progress.calls[pipeline.done] != "add_to_text":
            caller.fail(
                "pipelines have no gaps", f"call {pipeline.done} of {progress} was rejected without reason"
            )
    finally:
        progress.done = max(progress.done, pipeline.done)


async def _pipeline(caller: Caller, step: Step, value: str) -> None:
    """Run a pipeline. With `step.hold_ms`, its queue has little capacity for that long."""
    progress = _Progress(f"pipeline {value}")
    queue = aio.Queue[int](progress.name, client=caller.objects.client)

    async def unbound_queue() -> None:
        await asyncio.sleep(step.hold_ms / 1000)
        with contextlib.suppress(RaftcoordError):  # then the pipeline times out
            await queue.configure(maxsize=0)

    async def work() -> None:
        if not step.hold_ms:
            await _write(caller, step, progress)
            return
        await queue.configure(maxsize=_MAXSIZE)
        unbinding = asyncio.create_task(unbound_queue())
        try:
            await _write(caller, step, progress)
        finally:
            unbinding.cancel()

    await caller.call(step, "pipeline", progress, work())


def _final_state(model: Model, name: str) -> _State:
    key = pack_name(name)
    queue, topic = model.of(Queues).table.get(key), model.of(Topics).table.get(key)
    variable = model.of(Variables).table.get(key)
    return _State(
        items=[] if queue is None else [unpack_value(blob) for blob in queue.values],
        messages=[] if topic is None else [unpack_value(blob) for blob, _ in topic.messages],
        variable=None if variable is None else unpack_value(variable.value),
    )


def _is_explained(progress: _Progress, found: _State) -> bool:
    """Whether some permitted prefix of the calls leaves the state `found`."""
    expected, count = _State(), 0
    for call in itertools.takewhile(lambda call: call != "add_to_text", progress.calls):
        if count >= progress.done and expected == found:
            return True
        expected.apply(call, count)
        count += 1
    return count >= progress.done and expected == found


def _check(records: list[Record], model: Model, fair_clocks: bool) -> Iterable[History]:
    for record in records:
        if record.kind == "pipeline":
            found = _final_state(model, record.argument.name)
            if not _is_explained(record.argument, found):
                raise Violation(
                    "pipelines have no gaps", f"no prefix of the calls of {record} leaves {found}"
                )
    return ()


CALLS: Final = (Call("pipeline", 1, _pipeline),)
KIND: Final = Kind(models=(), themes=(), check=_check)
