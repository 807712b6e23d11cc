"""How programs share a rate limit in a cluster of version 2: each reserves its turn, and waits by itself.

This file can go once no cluster has that version. A reserved turn is used, also if its caller gives up.
"""

from __future__ import annotations

import asyncio

from raftcoord.client.deadline import Deadline
from raftcoord.client.handle import Handle
from raftcoord.client.session.dispatcher import CANCEL_GRACE_S
from raftcoord.objects.variable.operations import Reserve
from raftcoord.protocol.errors import Code, WrongType
from raftcoord.protocol.operation import TTL_MS_MAX


async def acquire(limit: Handle, permits: int, per_ms: int, cost: int, deadline: Deadline) -> bool:
    """Do what `RateLimit.acquire` does."""
    left_s = deadline.left_s()
    wait_ms_max = TTL_MS_MAX if left_s is None else min(int(left_s * 1000), TTL_MS_MAX)
    operation = Reserve(limit._key, permits, per_ms, cost, wait_ms_max)
    # It never waits in the log: so the answer comes soon, or there is no leader.
    code, payload = await limit._client.request(operation, left_s + CANCEL_GRACE_S if left_s else None)
    if code == Code.HELD:
        return False
    _check(limit, code, payload)
    await asyncio.sleep(payload[0] / 1000)
    return True


async def retry_after(limit: Handle, permits: int, per_ms: int, cost: int, timeout_s: float | None) -> float:
    """Do what `RateLimit.retry_after` does."""
    operation = Reserve(limit._key, permits, per_ms, 0, TTL_MS_MAX)
    code, payload = await limit._client.request(operation, timeout_s or None)
    _check(limit, code, payload)
    return float(max(0.0, payload[0] + cost * per_ms / permits - per_ms) / 1000)


def _check(limit: Handle, code: int, payload: object) -> None:
    if code == Code.WRONG_TYPE:
        payload = WrongType(f"{limit._what} uses a variable that has another value")
    if code:
        limit._raise_for_code(code, payload)
