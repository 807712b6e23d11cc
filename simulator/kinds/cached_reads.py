"""Workload and history check for `Variable.get(max_age=…)`. Only the scenario `cached_reads` uses them.

Each client increments a counter of its own, and reads all clients' counters. A counter only grows, so every
value that a call has returned is a lower bound for later reads.

Checked invariants:
  1. A cached read is at least every value that a call returned more than `max_age` before the read started.
  2. A cached read of the client's own counter is at least every value that its increments have returned.
  3. It is also at least every value that any read has returned, so it includes increments with an unknown
     outcome. The exception is an increment that was sent in an earlier session, and may arrive at any time.
"""

from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

from raftcoord import aio
from raftcoord.testing.world.violation import Violation
from simulator.caller import Caller, step_timeout_s
from simulator.kind import Call, Kind
from simulator.model.store import Model
from simulator.records import History, Outcome, Record, group_by_name, succeeded
from simulator.scenarios.scenario import Step

INCREMENT: Final = "cached_increment"
READ: Final = "cached_read"


def counter_of(client: str) -> str:
    """Return the name of the counter that only `client` increments."""
    return f"cached/{client}"


async def _add(caller: Caller, step: Step) -> Any:
    return await caller.objects.new(aio.Variable, step.name).add(1, step_timeout_s(step))


async def _transact(caller: Caller, step: Step) -> Any:
    client = caller.objects.client
    counter = aio.Variable[int](step.name, client)

    async def increment(transaction: Any) -> int:
        number: int = await transaction.get(counter, default=0) + 1
        transaction.set(counter, number)
        return number

    return await client.transact(increment)


async def _pipeline(caller: Caller, step: Step) -> Any:
    client = caller.objects.client
    counter = aio.Variable[int](step.name, client)
    number = await counter.get(default=0) + 1
    async with client.pipeline() as pipeline:
        await pipeline.add(counter)
    return number


async def _fenced(caller: Caller, step: Step) -> Any:
    client = caller.objects.client
    async with aio.Lock(f"{step.name} lock", client):
        return await aio.Variable[int](step.name, client).add()


# By `Step.count`. Each returns a value that the counter had reached when the increment was acknowledged.
INCREMENTS: Final[tuple[Callable[[Caller, Step], Awaitable[Any]], ...]] = (
    _add,
    _transact,
    _pipeline,
    _fenced,
)


async def _increment(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, INCREMENT, None, INCREMENTS[step.count % len(INCREMENTS)](caller, step))


async def _read(caller: Caller, step: Step, value: str) -> None:
    """Read a counter through a new handle, with `Step.hold_ms` as `max_age`."""
    max_age_s = step.hold_ms / 1000
    counter: aio.Variable = caller.objects.new(aio.Variable, step.name)
    await caller.call(step, READ, max_age_s, counter.get(step_timeout_s(step), default=0, max_age=max_age_s))


def _check(records: list[Record], model: Model, fair_clocks: bool) -> Iterable[History]:
    for _, calls in group_by_name(records, (INCREMENT, READ)):
        returned = [call for call in calls if succeeded(call)]
        unknown = [call for call in calls if call.kind == INCREMENT and call.outcome is not Outcome.OK]
        for read in returned:
            if read.kind == READ:
                _check_read(read, [call for call in returned if call.result > read.result], unknown)
    return ()


def _check_read(read: Record, newer: list[Record], unknown: list[Record]) -> None:
    is_own = read.name == counter_of(read.client)
    has_one_session = all(
        read.session and (call.incarnation, call.session) == (read.incarnation, read.session)
        for call in unknown
        if call.call_at < read.call_at
    )
    for call in newer:
        if call.return_at < read.call_at - read.argument:
            raise Violation("cached read age", f"{read} is older than its max_age: it lacks {call}")
        if is_own and call.return_at < read.call_at and (call.kind == INCREMENT or has_one_session):
            raise Violation("read your writes", f"{read} lacks its own client's write in {call}")


CALLS: Final = (Call(INCREMENT, 1, _increment), Call(READ, 1, _read))
KIND: Final = Kind(models=(), themes=(), check=_check)
