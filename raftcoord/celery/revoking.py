"""Applies `revoke` to the delayed tasks that wait in the cluster.

Workers remember a revoked id for only three hours, and no worker sees a delayed task before it is due. So the
caller of `revoke` looks for the task in every queue, by the key that `messages.put_options` gave it.

Invariants:
  1. A revoked delayed task is cancelled, unless its revocation needs a worker: to end a chord, to send an
     `rpc://` reply, or to run a `task_revoked` handler. Such a task is delivered early, and a worker discards
     it as on Redis.
  2. Before cluster version 6, tasks have no keys, and `revoke` only notifies the workers.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable
from typing import Any, Final

from celery import signals
from celery.backends.rpc import RPCBackend
from kombu.exceptions import OperationalError
from kombu.utils.functional import maybe_list

from raftcoord import AccessDenied, aio
from raftcoord.brokers.clients import raise_outages_as
from raftcoord.celery import control, quota
from raftcoord.celery.messages import can_cancel, fits_in_key, task_key
from raftcoord.celery.outages import outlast
from raftcoord.celery.routing import QUEUES
from raftcoord.client.logs import get_logger

logger = get_logger(__name__)

_EARLY_DELAY_S: Final = 1.0  # lets the command reach the workers before the task does
_IDS_IN_FLIGHT_MAX: Final = 100


def broadcast(
    send: Callable[..., Any], commands: Any, command: str, arguments: Any = None, *args: Any, **kwargs: Any
) -> Any:
    """Wrap `Control.broadcast`, which `revoke`, `terminate`, `celery control` and Flower all use."""
    replies = send(commands, command, arguments, *args, **kwargs)
    if command in ("revoke", "terminate"):
        task_ids = maybe_list({**(arguments or {}), **kwargs}.get("task_id")) or ()
        with commands.app.connection_or_acquire(kwargs.get("connection")) as connection:
            if connection.transport.driver_type == "raftcoord":
                connection.connect()
                client = connection.transport.raftcoord
                try:
                    _revoke_delayed(commands.app, client, list(filter(fits_in_key, task_ids)))
                except AccessDenied as error:  # a token may permit only remote control
                    logger.warning("delayed_tasks_not_cancelled error=%r", error)
    return replies


def _revoke_delayed(app: Any, client: Any, task_ids: list[str]) -> None:
    if not can_cancel(client):
        return
    needs_worker = isinstance(app.backend, RPCBackend) or bool(signals.task_revoked.receivers)

    def revoke_in(name: str, batch: list[str]) -> list[str]:
        queue = aio.Queue[Any](name, client=client.aio)
        cancelled: list[str] = client.run(_revoke_all(queue, batch, needs_worker=needs_worker))
        return cancelled

    with raise_outages_as(OperationalError), quota.control_writes():
        for name in outlast(client, lambda: _task_queues(client)):
            for start in range(0, len(task_ids), _IDS_IN_FLIGHT_MAX):
                batch = task_ids[start : start + _IDS_IN_FLIGHT_MAX]
                for task_id in outlast(client, functools.partial(revoke_in, name, batch)):
                    app.backend.mark_as_revoked(task_id, reason="revoked")  # no worker may be running


def _task_queues(client: Any) -> list[str]:
    """Return the names of the queues that may hold a delayed task."""
    names = (info.name for info in client.names(QUEUES, kind="queue") if info.length)
    return [name for name in names if not control.is_control_queue(name)]


async def _revoke_all(queue: aio.Queue[Any], task_ids: list[str], *, needs_worker: bool) -> list[str]:
    """Revoke the tasks that wait in one queue (invariant 1). Return the ids of those that were cancelled."""

    async def revoke(task_id: str) -> bool:
        key = task_key(task_id, is_group_member=False)
        if needs_worker:
            await queue.reschedule(_EARLY_DELAY_S, key=key)
        elif await queue.cancel(key=key):
            return True
        await queue.reschedule(_EARLY_DELAY_S, key=task_key(task_id, is_group_member=True))
        return False

    outcomes = await asyncio.gather(*map(revoke, task_ids))
    return [task_id for task_id, is_cancelled in zip(task_ids, outcomes, strict=True) if is_cancelled]
