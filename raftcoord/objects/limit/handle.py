"""A limit on how often all clients together do something, for asyncio."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any, ClassVar, Final

from raftcoord.client.client import Client
from raftcoord.client.handle import Handle, checked_count
from raftcoord.client.timeouts import Timeout, parse_duration_ms
from raftcoord.objects.limit import compat_handle
from raftcoord.objects.limit.operations import Take, Until
from raftcoord.objects.variable.operations import LIMIT_MAX
from raftcoord.protocol.errors import CallTimeout, Code, NoAnswer
from raftcoord.protocol.operation import TTL_MS_MAX
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name

# The replicas promised a turn in time, and its answer may take a moment: so much of the timeout, and so long.
_GRACE_FRACTION: Final = 0.2
_GRACE_S_MAX: Final = 1.0


@public("raftcoord.aio")
class RateLimit(Handle):
    """Lets all clients together do something `limit` times in each `per`, such as 100 calls a minute.

    After a pause, up to `limit` may come at once; then they come evenly. Calls stand in line, and get their
    turns by the clock of the cluster. A call that is cancelled, times out or loses its client takes nothing.

    Args:
        name: a str, int, bytes or tuple of these; None makes a random one.
        limit: how often. If programs give different limits, that of the newest call counts for all.
        per: the time for that.
        client: the client to use; None takes the current one.
    """

    KIND: ClassVar[str] = "rate limit"

    def __init__(
        self, name: Name | None = None, limit: int = 1, per: Timeout = "1s", client: Client | None = None
    ) -> None:
        self._limit, self._per = checked_count(limit, LIMIT_MAX, "limit"), per
        self._per_ms = parse_duration_ms(per, what="per")
        super().__init__(name, client)

    def _options(self) -> dict[str, Any]:
        return {**super()._options(), "limit": self._limit, "per": self._per}

    async def acquire(self, cost: int = 1, timeout: Timeout = None) -> bool:
        """Wait for a turn; return False at once if it would come too late. Then nothing is taken.

        Args:
            cost: how much of the limit this takes.
            timeout: how long to wait for the turn; None for ever, 0 does not wait.

        Raises:
            OutcomeUnknown: no replica answered; the turn may be taken.
            UnsupportedVersion: the cluster needs `raftcoord upgrade` first.
        """
        cost, deadline = checked_count(cost, self._limit, "cost"), self._deadline(timeout)
        if not self._client._is_unsupported(Take):
            try:
                code, payload = await self._take(cost, deadline.left_s())
            except NoAnswer:
                raise
            except CallTimeout:
                return False
            if code in (Code.OK, Code.HELD):
                return code == Code.OK
            if not self._client._is_unsupported(Take):
                self._raise_for_code(code, payload)
        return await compat_handle.acquire(self, self._limit, self._per_ms, cost, deadline)

    def _take(self, cost: int, left_s: float | None) -> Awaitable[tuple[int, Any]]:
        wait_ms_max = TTL_MS_MAX if left_s is None else min(round(left_s * 1000), TTL_MS_MAX)
        operation = Take(self._key, self._limit, self._per_ms, cost, wait_ms_max, wait=wait_ms_max > 0)
        grace_s = min(_GRACE_FRACTION * left_s, _GRACE_S_MAX) if left_s else 0.0
        return self._client.request(operation, left_s + grace_s if left_s else None)

    async def retry_after(self, cost: int = 1, timeout: Timeout = None) -> float:
        """Return in how many seconds `acquire` would have its turn. Takes nothing."""
        cost, timeout_s = checked_count(cost, self._limit, "cost"), self._seconds(timeout)
        if not self._client._is_unsupported(Take):
            operation = Until(self._key, self._limit, self._per_ms, cost)
            code, payload = await self._client.request(operation, timeout_s or None)
            if not code:
                return float(payload / 1000)
            if not self._client._is_unsupported(Take):
                self._raise_for_code(code, payload)
        return await compat_handle.retry_after(self, self._limit, self._per_ms, cost, timeout_s)
