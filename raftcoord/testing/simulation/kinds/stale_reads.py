"""Looks at any replica, which may be cut off from the others: it must know how old its state is at most.

The scenario `stale_read_ages` has them; no other seed does.
"""

from __future__ import annotations

from typing import Final

from raftcoord import aio
from raftcoord.objects.store.names_handle import NameListing
from raftcoord.testing.simulation.caller import Caller
from raftcoord.testing.simulation.kind import Call
from raftcoord.testing.simulation.records import succeeded
from raftcoord.testing.simulation.scenarios.scenario import Step

STALENESS_SLACK_S: Final = 1.0  # a deposed leader takes so long at most to see that it leads no more


async def _count_up(caller: Caller, step: Step, value: str) -> None:
    """Set the client's own number to the next one, and note when that was acknowledged."""
    name, acknowledged = f"{step.name}{caller.host.name}", caller.host.notes.setdefault("counted", [])
    number = caller.host.positions[caller.thread]
    counted = await caller.call(
        step, "count_up", None, aio.Variable(name, client=caller.objects.client).set(number)
    )
    if succeeded(counted):
        acknowledged.append((caller.host.now, number))


async def _stale_read(caller: Caller, step: Step, value: str) -> None:
    """See the client's own number at any replica: the newest one, but for the age that was told."""
    started_at, name = caller.host.now, f"{step.name}{caller.host.name}"
    names = NameListing(caller.objects.client, kind="variable", values=True, allow_stale=True)

    async def read() -> dict[object, int]:
        return {info.name: info.value async for info in names}

    record = await caller.call(step, "look", None, read())
    if succeeded(record) and names.age_s is not None:
        due_at = started_at - names.age_s - STALENESS_SLACK_S
        counted = [number for at, number in caller.host.notes.get("counted", ()) if at < due_at]
        seen = record.result.get(name, 0)
        if counted and seen < counted[-1]:
            caller.fail(
                "how old a look is", f"{name} was {counted[-1]}, and {seen} is said to be {names.age_s} s old"
            )


CALLS: Final = (Call("count_up", 1, _count_up), Call("look", 1, _stale_read))
