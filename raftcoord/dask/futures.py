"""Dask Futures as values: how their results stay on the scheduler, and how a reader gets them.

The store has only the key. A variable on the Dask scheduler, with a random name (`Record.holder`), keeps the
result there. So the scheduler needs nothing but Dask itself, and the result does not depend on the client
that made it.

Invariants:
  1. The scheduler keeps the result from before its record is stored until after the record is removed.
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

SCHEDULER_TIMEOUT_S: Final = 10.0  # for one answer of the Dask scheduler
_LOST: Final = "the Dask scheduler does not have it any more"

_T = TypeVar("_T")


def client_for_future(explicit: Client | None, what: str) -> Client:
    """Return the Dask client to make a Future with. Raises RuntimeError: there is none."""
    try:
        return bridge.dask_client(explicit)
    except ValueError:
        raise RuntimeError(
            f"{what} contains a Future: make a dask.distributed.Client here to read it"
        ) from None


@contextlib.asynccontextmanager
async def pin_result(
    client: Client, future: Future, timeout_s: float | None
) -> AsyncIterator[tuple[Record, float | None]]:
    """Make the scheduler keep a result for a record that is stored in this block.

    Yields the record and the seconds that are left. If the block fails, the result is released, unless the
    record may have been stored.

    Raises:
        TimeoutError: the scheduler does not know the Future, or does not answer.
    """
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    record = Record(future.key, _new_holder())
    limit_s = SCHEDULER_TIMEOUT_S if timeout_s is None else min(timeout_s, SCHEDULER_TIMEOUT_S)
    try:
        async with asyncio.timeout(limit_s + 1):
            await client.scheduler.variable_set(key=record.key, name=record.holder, timeout=limit_s)
        yield record, None if timeout_s is None else max(0.001, timeout_s - (loop.time() - started_at))
    except Indeterminate:
        raise
    except BaseException:
        unpin(client, record)
        raise


def _new_holder() -> str:
    return f"raftcoord-future-{uuid.uuid4().hex}"


async def receive(client: Client, record: Record) -> Future | None:
    """Return the live Future of a record, or None if the scheduler does not know its key any more.

    The scheduler keeps the result under another random name until it knows that the reader's client needs it.
    Dask's own `variable_get` is not used: the deletion of a variable then waits for readers that may have
    crashed, and so do all later messages of its client.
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
        await _call_scheduler(future._state.wait())  # the scheduler answers with the error
    elif state != "memory" and await _is_unknown(client, own_record.key):
        return None  # it was cancelled before this client learned of it
    return future


async def _is_unknown(client: Client, key: Any) -> bool:
    states = await _call_scheduler(client.scheduler.get_task_status(keys=[key]))
    return states is None or states.get(key) is None


async def _call_scheduler(request: Awaitable[_T]) -> _T | None:
    """Return the scheduler's answer, or None if there is none."""
    try:
        async with asyncio.timeout(SCHEDULER_TIMEOUT_S):
            return await request
    except (TimeoutError, OSError) as error:
        logger.info("no_answer_about_future error=%r", error)
        return None


def lost_future(client: Client, record: Record) -> Future:
    """Return a cancelled Future for a lost result, so that `result` raises at once."""
    future = Future(record.key, client)
    future._state.cancel(reason="lost", msg=_LOST)
    return future


def remove_and_unpin(
    client: Client | None, remove: Coroutine[Any, Any, list[Record]], *, asynchronous: bool
) -> asyncio.Future[None] | None:
    """Remove an object, and let go of the Futures in it. On an event loop, the result need not be awaited."""
    if not asynchronous:
        unpin(client, *bridge.call(remove))
        return None

    async def finish(removing: asyncio.Future[list[Record]]) -> None:
        unpin(client, *await removing)

    return asyncio.ensure_future(finish(asyncio.wrap_future(bridge.start(remove))))


def unpin(client: Client | None, *records: Record | None) -> None:
    """Make the scheduler release the results of removed records. From any thread; does not wait."""
    for record in records:
        if record is None:
            continue
        try:
            client = bridge.dask_client(client)
        except ValueError:
            logger.warning("future_still_held key=%r reason=there is no Dask client here", record.key)
            return
        client._send_to_scheduler({"op": "variable_delete", "name": record.holder})
