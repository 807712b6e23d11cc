"""The limits that all tokens of a gateway share, and the timeouts of waiting requests.

Invariants:
  1. Waiting calls have their own limit, so they never keep a release or an ack from getting a connection.
  2. A token never has more waiting calls than it leaves free.
  3. Once the gateway is draining, every wait ends immediately.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from typing import Final

from raftcoord.http_api.errors import ApiError

LEADER_TIMEOUT_S: Final = 8.0  # with the longest wait, this stays below a load balancer's 60 s
SHORT_CALLS_MAX: Final = 256  # concurrent calls in a caller's session that do not wait; further calls queue
WAITING_CALLS_MAX: Final = 2048  # each has a connection to the leader
IDLE_LINKS_MAX: Final = 1024
LINKS_MAX: Final = SHORT_CALLS_MAX + WAITING_CALLS_MAX + IDLE_LINKS_MAX


class Capacity:
    """Bounds the gateway's connections to the leader.

    Attributes:
        idle_links: the number of pooled connections that are not in use.
    """

    def __init__(self) -> None:
        self._short_calls = asyncio.Semaphore(SHORT_CALLS_MAX)
        self.idle_links = 0
        self.is_draining = False
        self._waiting_by_token: Counter[str] = Counter()
        self._timeouts: set[asyncio.Timeout] = set()

    async def start_short_call(self) -> None:
        """Wait for a connection slot for a call that does not wait in the cluster. Raises ApiError."""
        if not self._short_calls.locked():  # the common case needs no timer
            await self._short_calls.acquire()
            return
        try:
            async with asyncio.timeout(LEADER_TIMEOUT_S):
                await self._short_calls.acquire()
        except TimeoutError:
            raise ApiError(
                "unavailable", "this gateway is overloaded, or has no leader: retry later"
            ) from None

    def end_short_call(self) -> None:
        self._short_calls.release()

    @contextlib.contextmanager
    def waiting_call(self, principal: str) -> Iterator[None]:
        """Count a call that may wait on a connection of its own. Raises ApiError (invariant 2)."""
        waiting = self._waiting_by_token
        if waiting[principal] >= WAITING_CALLS_MAX - waiting.total():
            message = f"this token has {waiting[principal]} waiting calls at this gateway: add more gateways"
            raise ApiError("limit_reached", message)
        waiting[principal] += 1
        try:
            yield
        finally:
            waiting[principal] -= 1
            if not waiting[principal]:
                del waiting[principal]

    @contextlib.asynccontextmanager
    async def timeout(self, seconds: float) -> AsyncIterator[None]:
        """Like `asyncio.timeout`, but it also expires when the gateway starts draining."""
        async with asyncio.timeout(0 if self.is_draining else seconds) as timeout:
            self._timeouts.add(timeout)
            try:
                yield
            finally:
                self._timeouts.discard(timeout)

    def drain(self) -> None:
        """End all waits (invariant 3)."""
        self.is_draining = True
        for timeout in self._timeouts:
            if not timeout.expired():
                timeout.reschedule(0)


def shutting_down() -> ApiError:
    """Return the error for a wait that the gateway's shutdown has cut short."""
    return ApiError("unavailable", "this gateway is shutting down: retry the request")
