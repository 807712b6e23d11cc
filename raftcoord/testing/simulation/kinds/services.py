"""Services: programs that offer one, crash or leave, and others that look for them.

The scenario `recipes` in `testing/simulation/scenarios/directed.py` has them; no other seed does.

Invariants of what is checked:
  1. An object, new or kept, lists each program that offers the service all the time, and none that has left
     before. So does a pick, unless no replica answers.
  2. An address ends with the session of its program.
  3. If the session of a program ends and the program goes on, its address soon returns.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Final

from raftcoord import aio
from raftcoord.protocol.values import pack_name
from raftcoord.testing.simulation.caller import DEFAULT_TIMEOUT_MS_MIN, Caller
from raftcoord.testing.simulation.kind import Call, Kind
from raftcoord.testing.simulation.kinds.variable import Variables
from raftcoord.testing.simulation.model.store import Model
from raftcoord.testing.simulation.records import History, Record, succeeded
from raftcoord.testing.simulation.scenarios.scenario import Step
from raftcoord.testing.world.violation import Violation

CONVERGENCE_S: Final = 12.0  # longer than all faults, and than a client needs to find another replica
_POLL_INTERVAL_S: Final = 0.1
_POLLS: Final = 5  # at an object that is kept


async def _offer(caller: Caller, step: Step, value: str) -> None:
    """Offer the service for a while, at an address that nobody else has."""
    service = caller.objects.new(aio.Service, step.name)

    async def register() -> bool:
        return await service.register(value) is service

    offered = await caller.call(step, "register", value, register())
    if succeeded(offered):
        await asyncio.sleep(step.hold_ms / 1000)
        if caller.host.session_id != offered.session:
            await asyncio.sleep(3 * caller.host.plan.ttl_ms / 1000)  # for the replicas it ends later
            await _poll_until(caller, step, lambda addresses: value in addresses, f"lists {value} again")
        await caller.call(step, "leave", value, service.leave())


async def _find(caller: Caller, step: Step, value: str) -> None:
    """Keep an object for a while, look at it now and then, and pick an address from it."""
    service = caller.objects.new(aio.Service, step.name)
    for _ in range(_POLLS):
        lookup = await caller.call(step, "find", None, service.addresses())
        if succeeded(lookup) and lookup.result:
            await caller.call(step, "pick", None, service.pick(DEFAULT_TIMEOUT_MS_MIN / 1000))
        await asyncio.sleep(_POLL_INTERVAL_S)


async def _poll_until(caller: Caller, step: Step, is_right: Callable[[list[str]], bool], what: str) -> None:
    """Make new objects until what one lists is right."""
    now = asyncio.get_running_loop().time
    until = now() + CONVERGENCE_S
    while now() < until:
        await asyncio.sleep(_POLL_INTERVAL_S)
        lookup = await caller.call(step, "find", None, caller.objects.new(aio.Service, step.name).addresses())
        if succeeded(lookup) and is_right(lookup.result):
            return
    caller.fail("services are followed", f"no new object {what}")


CALLS: Final = (Call("offer", 1, _offer, hold_ms=(5, 100, 400)), Call("find", 1, _find))


def _check(records: list[Record], model: Model, fair_clocks: bool) -> Iterator[History]:
    offers = {record.argument: record for record in records if record.kind == "register"}
    ends = {record.argument: record for record in records if record.kind == "leave"}
    for lookup in (record for record in records if record.kind in ("find", "pick") and succeeded(record)):
        for address, offer in offers.items():
            if offer.name == lookup.name:
                _check_address(lookup, offer, ends.get(address))
    _check_owners({record.name for record in offers.values()}, model)
    yield from ()


def _check_address(lookup: Record, offer: Record, end: Record | None) -> None:
    """Check invariant 1. If the session of the program has changed meanwhile, its address may come and go."""
    if end is None or not succeeded(end) or offer.session is None or offer.session != end.session:
        return
    is_listed = offer.argument in (lookup.result if lookup.kind == "find" else [lookup.result])
    if is_listed and end.return_at < lookup.call_at:
        raise Violation("services have left", f"{lookup} lists {offer.argument}, which left with {end}")
    if (
        lookup.kind == "find"
        and not is_listed
        and offer.return_at < lookup.call_at
        and lookup.return_at < end.call_at
    ):
        raise Violation("services are listed", f"{lookup} does not list {offer.argument} of {offer}")


def _check_owners(names: set[str], model: Model) -> None:
    """Check invariant 2: in the end only sessions that have not expired yet have addresses."""
    for name in sorted(names):
        for key, variable in model.of(Variables).table.items():
            if pack_name(f"{name}/")[1:] in key and variable.owner not in model.sessions:
                raise Violation("services end with sessions", f"{variable} is nobody's")


KIND: Final = Kind(models=(), themes=(), check=_check)
