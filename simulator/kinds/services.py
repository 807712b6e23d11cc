"""Workload and history check for service discovery: providers register, crash or leave during lookups.

Only the scenario `recipes` uses it.

Checked invariants:
  1. A new or existing handle lists every provider that was registered throughout the lookup, and none that
     had already left. The same holds for a pick, unless no replica responds.
  2. An address is removed when its provider's session ends.
  3. If a provider outlives its session, its address is soon registered again.
"""

import asyncio
from collections.abc import Callable, Iterator
from typing import Final

from raftcoord import aio
from raftcoord.protocol.values import pack_name
from raftcoord.testing.world.violation import Violation
from simulator.caller import DEFAULT_TIMEOUT_MS_MIN, Caller
from simulator.kind import Call, Kind
from simulator.kinds.variable import Variables
from simulator.model.store import Model
from simulator.records import History, Record, succeeded
from simulator.scenarios.scenario import Step

CONVERGENCE_S: Final = 12.0  # longer than any fault plus a client's failover
_POLL_INTERVAL_S: Final = 0.1
_POLLS: Final = 5  # lookups on the same handle


async def _offer(caller: Caller, step: Step, value: str) -> None:
    """Register a unique address for `step.hold_ms`, then leave."""
    service = caller.objects.new(aio.Service, step.name)

    async def register() -> bool:
        return await service.register(value) is service

    offered = await caller.call(step, "register", value, register())
    if succeeded(offered):
        await asyncio.sleep(step.hold_ms / 1000)
        if caller.host.session_id != offered.session:
            # the cluster expires the old session later
            await asyncio.sleep(3 * caller.host.plan.ttl_ms / 1000)
            await _poll_until(caller, step, lambda addresses: value in addresses, f"lists {value} again")
        await caller.call(step, "leave", value, service.leave())


async def _find(caller: Caller, step: Step, value: str) -> None:
    """Repeatedly list the addresses and pick one, using the same handle."""
    service = caller.objects.new(aio.Service, step.name)
    for _ in range(_POLLS):
        lookup = await caller.call(step, "find", None, service.addresses())
        if succeeded(lookup) and lookup.result:
            await caller.call(step, "pick", None, service.pick(DEFAULT_TIMEOUT_MS_MIN / 1000))
        await asyncio.sleep(_POLL_INTERVAL_S)


async def _poll_until(caller: Caller, step: Step, is_right: Callable[[list[str]], bool], what: str) -> None:
    """Look the service up with new handles until `is_right`, or fail the run after `CONVERGENCE_S`."""
    now = asyncio.get_running_loop().time
    until = now() + CONVERGENCE_S
    while now() < until:
        await asyncio.sleep(_POLL_INTERVAL_S)
        lookup = await caller.call(step, "find", None, caller.objects.new(aio.Service, step.name).addresses())
        if succeeded(lookup) and is_right(lookup.result):
            return
    caller.fail("services are followed", f"no new handle {what}")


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
    """Check invariant 1. Skip providers whose session changed, since their address may come and go."""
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
    """Check invariant 2: at the end, every address belongs to a live session."""
    for name in sorted(names):
        for key, variable in model.of(Variables).table.items():
            if pack_name(f"{name}/")[1:] in key and variable.owner not in model.sessions:
                raise Violation("services end with sessions", f"{variable} belongs to no live session")


KIND: Final = Kind(models=(), themes=(), check=_check)
