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
_AGAIN: Final = frozenset({Code.NOT_LEADER, Code.BUSY, Code.SHUTTING_DOWN})


class Looked(NamedTuple):
    """An answer.

    Attributes:
        age_s: how old the state was at most, about; None if the replica cannot tell, or for an error.
    """

    code: int
    payload: Any
    age_s: float | None = None


async def look(client: Client, operation: Operation[Any], deadline: Deadline) -> Looked:
    """Make a read at any replica. Raises CallTimeout."""
    code, payload = await ask_any(client, deadline, "look", operation)
    if code:
        return Looked(code, payload)
    age_ms, answer = payload
    return Looked(code, answer, None if age_ms is None else age_ms / 1000)


async def ask_any(client: Client, deadline: Deadline, request: str, *arguments: Any) -> tuple[int, Any]:
    """Make a request that every replica answers, until one does. Raises CallTimeout."""
    while True:
        task = await client.ask_follower(request, *arguments)
        await asyncio.wait({task}, timeout=deadline.left_s())
        answer = task.result() if task.done() and not task.cancelled() else None
        if answer is not None and answer[0] not in _AGAIN:
            return answer
        if task.done():
            await asyncio.sleep(_PAUSE_S)
