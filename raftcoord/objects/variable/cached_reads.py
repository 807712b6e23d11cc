"""Reads with `max_age`, for the asyncio, blocking and Dask variables. `ReadCache` has the guarantees.

Invariants:
  1. Callers share packed values only. Each caller unpacks its own copy.
  2. A caller shares a read in flight only if that read's result would be a cache hit for it. It keeps its own
     timeout, and sends its own read if the shared read fails or is cancelled.
  3. A cache hit lets other tasks or greenlets run, as a request would. Otherwise a polling loop would block
     the writer that it waits for, and under asyncio the session's keepalives.
"""

import asyncio
from typing import Any, Final

from raftcoord.client.process import green
from raftcoord.client.session.read_cache import Reading, SharedRead, Slot
from raftcoord.client.timeouts import Timeout, parse_duration, parse_timeout
from raftcoord.client.typed_handle import TypedHandle
from raftcoord.objects.variable.operations import Get
from raftcoord.protocol.errors import CallTimeout, Code, NoAnswer

_STAYED_UNSET: Final = frozenset({Code.UNSET, Code.CANCELLED})
_TIMEOUT_S_MIN: Final = 0.001


def parse_max_age(max_age: Timeout) -> float:
    """Convert `max_age`, which may be 0, to seconds. Raises TypeError or ValueError."""
    try:
        max_age_s = parse_timeout(max_age)
    except TypeError, ValueError:
        max_age_s = None
    return parse_duration(max_age, what="max_age") if max_age_s is None else max_age_s  # it words the error


def would_wait(timeout_s: float | None, *, has_default: bool) -> bool:
    """Whether a `get` with these arguments blocks while the variable is unset."""
    return not has_default if timeout_s is None else timeout_s > 0


def yield_thread() -> None:
    """Follows a blocking cache hit (invariant 3). The chaos fixture replaces it, to advance virtual time."""
    green.yield_to_others()


async def yield_task() -> None:
    """Follows an asyncio cache hit (invariant 3). The chaos fixture replaces it, to advance virtual time."""
    await asyncio.tasks.sleep(0)


def find(variable: TypedHandle[Any], max_age_s: float, *, waits: bool) -> Reading | None:
    """Return the cached reading that serves a `get`, or None. Thread-safe."""
    client = variable._client
    reading = client.read_cache.find(variable._key, client.clock.now(), max_age_s)
    return None if reading is None or client.closed or (waits and reading.blob is None) else reading


async def read(
    variable: TypedHandle[Any], timeout_s: float | None, max_age_s: float, *, has_default: bool
) -> bytes | None:
    """Return the packed value from the cache or from the cluster, or None if `get` must return its default.

    Raises:
        CallTimeout: the variable stayed unset, and there is no default.
    """
    waits = would_wait(timeout_s, has_default=has_default)
    if (reading := find(variable, max_age_s, waits=waits)) is not None:
        await yield_task()
    else:
        reading = await _refresh(variable, timeout_s or None, max_age_s, waits=waits, has_default=has_default)
    if reading.blob is None and not has_default:
        if waits:
            raise variable._timeout_error(variable.TIMEOUT_MESSAGES[Get], timeout_s)
        variable._raise_for_code(Code.UNSET, None)
    return reading.blob


async def _refresh(
    variable: TypedHandle[Any], timeout_s: float | None, max_age_s: float, *, waits: bool, has_default: bool
) -> Reading:
    """Get a new reading, by sharing a read in flight if possible (invariant 2)."""
    client, loop = variable._client, asyncio.get_running_loop()
    slot, started_at = client.read_cache.reserve(variable._key), client.clock.now()
    shared = slot.in_flight
    if (
        shared is not None
        and started_at - shared.sent_at < max_age_s
        and (waits or not shared.waits)
        and shared.result.get_loop() is loop
    ):
        # A read that does not wait has the client's default timeout, and the shared read started earlier.
        await asyncio.wait([shared.result], timeout=timeout_s)
        reading = shared.result.result() if shared.result.done() else None
        if reading is not None and not (waits and reading.blob is None):
            return reading
        elapsed_s = client.clock.now() - started_at
        if not waits:
            timeout_s = max(client._timeout_s - elapsed_s, _TIMEOUT_S_MIN)
        elif timeout_s is not None:
            timeout_s = max(timeout_s - elapsed_s, 0.0)  # the grace period starts now, even after a stall
        slot = client.read_cache.reserve(variable._key)
    return await _fill(variable, slot, timeout_s, waits=waits, has_default=has_default)


async def _fill(
    variable: TypedHandle[Any], slot: Slot, timeout_s: float | None, *, waits: bool, has_default: bool
) -> Reading:
    """Send a read, and pass its result to the slot and to the callers that share the read."""
    client, reading = variable._client, None
    slot.in_flight = shared = SharedRead(
        client.clock.now(), waits, asyncio.get_running_loop().create_future()
    )
    try:
        blob = await request(variable, timeout_s, waits=waits, has_default=has_default)
        reading = Reading(shared.sent_at, blob, client.core.session)
        client.read_cache.fill(slot, reading)
        return reading
    finally:
        if slot.in_flight is shared:
            slot.in_flight = None
        if not shared.result.get_loop().is_closed():  # the garbage collector also runs this block
            shared.result.set_result(reading)


async def request(
    variable: TypedHandle[Any], timeout_s: float | None, *, waits: bool, has_default: bool
) -> bytes | None:
    """Send a linearizable read. Return the packed value, or None if the variable stayed unset."""
    try:
        code, payload = await variable._client.request(Get(variable._key, wait=waits), timeout_s)
    except CallTimeout as error:
        if has_default:  # the leader may have confirmed the wait, but not its end
            raise NoAnswer(*error.args) from None
        raise
    if code in _STAYED_UNSET:
        return None
    if code:
        variable._raise_for_code(code, payload)
    blob: bytes = payload[0]
    return blob
