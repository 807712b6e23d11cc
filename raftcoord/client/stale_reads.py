"""Looks at the state of any replica, also while there is no leader, and says how old that is.

For people and their tools. What programs rely on, they read at the leader.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final, NamedTuple

from raftcoord.client.client import Client
from raftcoord.client.deadline import Deadline
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation

_PAUSE_S: Final = 0.1  # before the next attempt, if no replica can be asked
_RETRY_CODES: Final = frozenset({Code.NOT_LEADER, Code.BUSY, Code.SHUTTING_DOWN})


class StaleRead(NamedTuple):
    """An answer.

    Attributes:
        age_s: how old the state was at most, about; None if the replica cannot tell, or for an error.
    """

    code: int
    payload: Any
    age_s: float | None = None


async def stale_read(client: Client, operation: Operation[Any], deadline: Deadline) -> StaleRead:
    """Make a read at any replica. Raises CallTimeout."""
    code, payload = await request_any_replica(client, deadline, "look", operation)
    if code:
        return StaleRead(code, payload)
    age_ms, result = payload
    return StaleRead(code, result, None if age_ms is None else age_ms / 1000)


async def request_any_replica(
    client: Client, deadline: Deadline, request: str, *arguments: Any
) -> tuple[int, Any]:
    """Make a request that every replica answers, until one does. Raises CallTimeout."""
    while True:
        task = await client.request_from_follower(request, *arguments)
        await asyncio.wait({task}, timeout=deadline.left_s())
        response = task.result() if task.done() and not task.cancelled() else None
        if response is not None and response[0] not in _RETRY_CODES:
            return response
        if task.done():
            await asyncio.sleep(_PAUSE_S)
