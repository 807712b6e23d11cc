"""Dask Futures as stored values: pins their results on the scheduler, and rebuilds them for readers.

raftcoord stores only the Future's key. A randomly named variable on the Dask scheduler (`Record.holder`) pins
the result. The scheduler therefore needs no extension, and the result outlives the client that created it.

Invariants:
  1. A result is pinned from before its record is stored until after the record is removed.
  2. A reader never waits for a result that the scheduler does not know.
"""

from __future__ import annotations

import asyncio
import contextlib
import uuid
from collections.abc import AsyncIterator, Awaitable, Coroutine
from typing import Any, Final, TypeVar

from distributed import Client, Future

from raftcoord.client.logs import get_logger
from raftcoord.dask import bridge
from raftcoord.dask.names import Record
from raftcoord.protocol.errors import Indeterminate

logger = get_logger(__name__)

SCHEDULER_TIMEOUT_S: Final = 10.0  # per request to the Dask scheduler
_LOST: Final = "the Dask scheduler no longer has the result"

_T = TypeVar("_T")


def client_for_future(explicit: Client | None, what: str) -> Client:
    """Return the Dask client to attach a Future to. Raise RuntimeError if there is none."""
    try:
        return bridge.dask_client(explicit)
    except ValueError:
        raise RuntimeError(
            f"{what} contains a Future: create a dask.distributed.Client in this process to read it"
        ) from None


@contextlib.asynccontextmanager
async def pin_result(
    client: Client, future: Future, timeout_s: float | None
) -> AsyncIterator[tuple[Record, float | None]]:
    """Pin a Future's result on the scheduler, for a record that the block stores.

    Yields the record and the remaining timeout in seconds. If the block fails, the result is unpinned, unless
    the outcome is indeterminate and the record may have been stored (invariant 1).

    Raises:
        TimeoutError: the scheduler does not know the Future, or did not respond.
    """
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    record = Record(future.key, _new_holder())
    limit_s = SCHEDULER_TIMEOUT_S if timeout_s is None else min(timeout_s, SCHEDULER_TIMEOUT_S)
    try:
        await _pin(client, record, limit_s)
        yield record, None if timeout_s is None else max(0.001, timeout_s - (loop.time() - started_at))
    except Indeterminate:
        raise
    except BaseException:
        unpin(client, record)
        raise


async def _pin(client: Client, record: Record, limit_s: float) -> None:
    try:
        async with asyncio.timeout(limit_s + 1):
            await client.scheduler.variable_set(key=record.key, name=record.holder, timeout=limit_s)
    except TimeoutError as error:
        raise TimeoutError(
            f"the Future was not stored: the Dask scheduler did not confirm it within {limit_s:g} s; check "
            "that the scheduler is running, and that the Future belongs to it and was not cancelled"
        ) from error


def _new_holder() -> str:
    return f"raftcoord-future-{uuid.uuid4().hex}"


async def receive(client: Client, record: Record) -> Future | None:
    """Return a live Future for a record, or None if the scheduler no longer knows its key.

    A temporary pin protects the result until the scheduler has registered the reader's interest. Dask's
    `variable_get` is avoided because it makes the variable's deletion wait for readers that may have crashed,
    which also blocks all later messages from the deleting client.
    """
    own_record = Record(record.key, _new_holder())
    request = asyncio.gather(
        client.scheduler.variable_set(key=own_record.key, name=own_record.holder, timeout=0),
        client.scheduler.get_task_status(keys=[own_record.key]),
    )
    responses = await _call_scheduler(request)
    if responses is None:
        return None
    state = responses[1].get(own_record.key)
    future = Future(own_record.key, client, state="memory" if state == "memory" else None)
    client._send_to_scheduler({"op": "client-desires-keys", "keys": [own_record.key], "client": client.id})
    unpin(client, own_record)
    if state == "erred":
        await _call_scheduler(future._state.wait())  # wait for the scheduler to send the error
    elif state != "memory" and await _is_unknown(client, own_record.key):
        return None  # cancelled before this client registered its interest
    return future


async def _is_unknown(client: Client, key: Any) -> bool:
    states = await _call_scheduler(client.scheduler.get_task_status(keys=[key]))
    return states is None or states.get(key) is None


async def _call_scheduler(request: Awaitable[_T]) -> _T | None:
    """Await a scheduler request. Return None on a timeout or a connection error."""
    try:
        async with asyncio.timeout(SCHEDULER_TIMEOUT_S):
            return await request
    except (TimeoutError, OSError) as error:
        logger.info("no_answer_about_future error=%r", error)
        return None


def lost_future(client: Client, record: Record) -> Future:
    """Return a cancelled Future for a lost result, so that `result()` raises immediately."""
    future = Future(record.key, client)
    future._state.cancel(reason="lost", msg=_LOST)
    return future


def remove_and_unpin(
    client: Client | None, remove: Coroutine[Any, Any, list[Record]], *, asynchronous: bool
) -> asyncio.Future[None] | None:
    """Run `remove` and unpin the Futures it returns.

    If asynchronous, return a task that need not be awaited.
    """
    if not asynchronous:
        unpin(client, *bridge.call(remove))
        return None

    async def finish(removing: asyncio.Future[list[Record]]) -> None:
        unpin(client, *await removing)

    return asyncio.ensure_future(finish(asyncio.wrap_future(bridge.start(remove))))


def unpin(client: Client | None, *records: Record | None) -> None:
    """Tell the scheduler to release the results of removed records. Thread-safe and non-blocking."""
    for record in records:
        if record is None:
            continue
        try:
            client = bridge.dask_client(client)
        except ValueError:
            logger.warning("future_still_held key=%r reason=no Dask client in this process", record.key)
            return
        client._send_to_scheduler({"op": "variable_delete", "name": record.holder})
