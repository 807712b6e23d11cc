"""Workload for the objects of `raftcoord.dask`. Its calls do nothing if Dask is not installed.

These objects share their state with the native objects, so their calls are checked in the same history.

Checked invariants:
  1. A subscriber receives each publisher's messages in order and without duplicates.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from typing import Any, Final

from raftcoord.sync.client import clients_in_use
from simulator.caller import Caller, step_timeout_s
from simulator.client_objects import numeric_suffix
from simulator.kind import Call
from simulator.programs import call_on_thread
from simulator.records import Outcome, Record, succeeded
from simulator.scenarios.scenario import Step

_HAS_DASK: Final = find_spec("distributed") is not None


def _object(caller: Caller, kind: str, name: str, *arguments: Any) -> Any:
    """Return this thread's cached Dask object."""
    from raftcoord import dask

    address = caller.objects.client.address
    return caller.objects.get_or_create(
        (kind, name, caller.thread), lambda: getattr(dask, kind)(*arguments, name, address=address)
    )


def _call(caller: Caller, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Return an awaitable that calls `method` on a thread or on the event loop, as the client would."""
    if caller.objects.is_synchronous:
        return call_on_thread(partial(method, *arguments, **options))
    return method(*arguments, **options)


async def _set(caller: Caller, step: Step, value: str) -> None:
    variable = _object(caller, "Variable", step.name)
    await caller.call(step, "set", value, _call(caller, variable.set, value))


async def _get(caller: Caller, step: Step, value: str) -> None:
    variable = _object(caller, "Variable", step.name)

    async def get() -> tuple[Any, None]:
        # the Dask API returns no revision
        return await _call(caller, variable.get, timeout=step_timeout_s(step)), None

    await caller.call(step, "get", None, get())


async def _put(caller: Caller, step: Step, value: str) -> None:
    queue = _object(caller, "Queue", step.name)
    await caller.call(step, "put", [value], _call(caller, queue.put, value))


async def _take(caller: Caller, step: Step, value: str) -> None:
    queue = _object(caller, "Queue", step.name)
    await caller.call(step, "take", 1, _call(caller, queue.get, step_timeout_s(step)))


async def _lock(caller: Caller, step: Step, value: str) -> None:
    lock = _object(caller, "Lock", step.name)
    work = _call(caller, lock.acquire, timeout=step_timeout_s(step))
    granted = await caller.call(step, "acquire", step.timeout_ms != 0, work)
    await _hold(caller, step, granted, lock, "release")


async def _semaphore(caller: Caller, step: Step, value: str) -> None:
    semaphore = _object(caller, "Semaphore", step.name, numeric_suffix(step.name, "s"))
    granted = await caller.call(
        step, "acquire_lease", None, _call(caller, semaphore.acquire, step_timeout_s(step))
    )
    await _hold(caller, step, granted, semaphore, "release_lease")


async def _hold(caller: Caller, step: Step, granted: Record, held: Any, release: str) -> None:
    """If the call `granted` succeeded, hold its grant for `step.hold_ms` and release it."""
    if succeeded(granted) and granted.result:
        fences = [hold.fence for hold in held._object._holdings]
        if not fences:  # the grant was lost before it could be read
            granted.outcome, granted.return_at = Outcome.UNKNOWN, float("inf")
            return
        granted.result = fences[0]
        await asyncio.sleep(step.hold_ms / 1000)
        if caller.host.notes.get("closed", -1) >= granted.return_at:
            return  # closing the client released the grant
        await caller.call(step, release, granted.result, _call(caller, held.release))


async def _publish(caller: Caller, step: Step, value: str) -> None:
    """Publish (sender, sequence number) in the background, and sometimes flush."""
    sent: list[int] = caller.objects.get_or_create(("sent", step.name, caller.thread), list)
    topic = _object(caller, "Pub", step.name)
    sent.append(len(sent))
    topic.put([f"{caller.host.name}.{caller.thread}.{caller.objects.client.name}", sent[-1]])
    if not step.count % 2:
        await caller.call(step, "dask_flush", None, _call(caller, topic.flush))


async def _read(caller: Caller, step: Step, value: str) -> None:
    """Read a message and check invariant 1."""
    seen: dict[str, int] = caller.objects.get_or_create(("seen", step.name, caller.thread), dict)

    async def read() -> Any:
        if caller.objects.is_synchronous:
            await call_on_thread(partial(_object, caller, "Sub", step.name))  # the constructor blocks
        return await _call(caller, _object(caller, "Sub", step.name).get, step_timeout_s(step))

    record = await caller.call(step, "dask_read", None, read())
    if succeeded(record):
        sender, number = record.result
        if number <= seen.get(sender, -1):
            caller.fail("topics", f"{record} came after number {seen[sender]} of the same publisher")
        seen[sender] = number


async def _close_clients(caller: Caller, step: Step, value: str) -> None:
    """Close the Dask objects' shared client, as happens when a process's last worker exits."""
    for client in clients_in_use():
        if client is not caller.objects.client:
            caller.host.notes["closed"] = caller.host.now
            await client.close()
            caller.host.notes["closed"] = caller.host.now


def _if_dask_installed(work: Any) -> Any:
    async def nothing(caller: Caller, step: Step, value: str) -> None:
        """Skip the step, because Dask is not installed."""

    return work if _HAS_DASK else nothing


CALLS: Final = tuple(
    Call(f"dask_{name}", 1, _if_dask_installed(work))
    for name, work in (
        ("set", _set),
        ("get", _get),
        ("put", _put),
        ("take", _take),
        ("lock", _lock),
        ("semaphore", _semaphore),
        ("publish", _publish),
        ("read", _read),
        ("leave", _close_clients),
    )
)
