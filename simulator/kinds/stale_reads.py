"""Workload for stale reads: any replica, even a partitioned one, must report an upper bound on their age.

Only directed scenarios, such as `stale_read_ages`, use it.
"""

from typing import Final

from raftcoord import aio
from raftcoord.objects.client.names import NameListing
from simulator.caller import Caller
from simulator.kind import Call
from simulator.records import succeeded
from simulator.scenarios.scenario import Step

STALENESS_SLACK_S: Final = 1.0  # the longest time for a leader to notice that it was deposed


async def _count_up(caller: Caller, step: Step, value: str) -> None:
    """Set the client's counter to a higher value, and record when the write was acknowledged."""
    name, acknowledged = f"{step.name}{caller.host.name}", caller.host.notes.setdefault("counted", [])
    number = caller.host.positions[caller.thread]
    counted = await caller.call(
        step, "count_up", None, aio.Variable(name, client=caller.objects.client).set(number)
    )
    if succeeded(counted):
        acknowledged.append((caller.host.now, number))


async def _stale_read(caller: Caller, step: Step, value: str) -> None:
    """Read the client's counter from any replica, and check that it is no older than the reported age."""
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
                "stale read age",
                f"{name} was already {counted[-1]}, but a read with age {names.age_s} s returned {seen}",
            )


CALLS: Final = (Call("count_up", 1, _count_up), Call("look", 1, _stale_read))
