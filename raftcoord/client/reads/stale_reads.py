"""Stale reads: any replica serves them, even without a leader, and reports the age of its state.

They correspond to etcd's serializable reads, and are meant for operators and their tools. Applications should
rely on linearizable reads. On the wire, the request is named `look`.
"""

import asyncio
from typing import Any, Final, NamedTuple

from raftcoord.client.client import AsyncClientBase
from raftcoord.client.deadline import Deadline
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation

_PAUSE_S: Final = 0.1  # the retry delay while no replica is available
_RETRY_CODES: Final = frozenset({Code.NOT_LEADER, Code.BUSY, Code.SHUTTING_DOWN})


class StaleRead(NamedTuple):
    """The response to a stale read.

    Attributes:
        age_s: an approximate upper bound on the age of the state. None if the replica cannot tell, or if the
            response is an error.
    """

    code: int
    payload: Any
    age_s: float | None = None


async def stale_read(client: AsyncClientBase, operation: Operation[Any], deadline: Deadline) -> StaleRead:
    """Execute a read on any replica. Raises CallTimeout."""
    code, payload = await request_any_replica(client, deadline, "look", operation)
    if code:
        return StaleRead(code, payload)
    age_ms, result = payload
    return StaleRead(code, result, None if age_ms is None else age_ms / 1000)


async def request_any_replica(
    client: AsyncClientBase, deadline: Deadline, request: str, *arguments: Any
) -> tuple[int, Any]:
    """Send a request that any replica may serve, and retry until one responds. Raises CallTimeout."""
    while True:
        read = await client.request_from_follower(request, *arguments)
        await asyncio.wait({read}, timeout=deadline.left_s())
        response = read.result() if read.done() else None
        if response is not None and response[0] not in _RETRY_CODES:
            return response
        if read.done():
            await asyncio.tasks.sleep(_PAUSE_S)
