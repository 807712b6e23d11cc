"""Workload for nested locks: a client loses its session while it holds one lock and waits for another.

Only the scenario `outages` uses it.

Checked invariants:
  1. A caller that has lost the outer lock does not acquire the inner lock.
"""

import asyncio
from typing import Final

from msgspec.structs import replace

from raftcoord import aio
from simulator.caller import Caller, step_timeout_s
from simulator.checks.mutual_exclusion import check_release, record_grant, release_grant
from simulator.kind import Call
from simulator.records import succeeded
from simulator.scenarios.scenario import Step


def _is_held(lock: aio.Lock) -> bool:
    return any(hold.is_alive() for hold in lock._holdings)


async def _nested(caller: Caller, step: Step, value: str) -> None:
    """Acquire the step's locks in order, each while holding the previous locks."""
    await _hold_all(caller, step, step.name.split("+"), [])


async def _hold_all(caller: Caller, step: Step, names: list[str], outer: list[aio.Lock]) -> None:
    step, objects = replace(step, name=names[0]), caller.objects
    lock = objects.checkout_handle(lambda on_lost: aio.Lock(names[0], objects.client, on_lost=on_lost))
    granted = await caller.call_inline(step, "acquire", True, lock.acquire(timeout=step_timeout_s(step)))
    if succeeded(granted) and granted.result:
        record_grant(granted, lock)
        lost = [other.name for other in outer if not _is_held(other)]
        if lost and _is_held(lock):
            caller.fail("waits outlast sessions", f"acquired {names[0]} after losing {lost}")
        if names[1:]:
            await _hold_all(caller, step, names[1:], [*outer, lock])
        await asyncio.sleep(step.hold_ms / 1000)
        ended = await caller.call_inline(step, "release", granted.result, release_grant(caller, lock))
        check_release(caller, ended, lock)
    objects.return_handle(lock)


CALLS: Final = (Call("nested", 1, _nested, waits=True, cancelled=False),)
