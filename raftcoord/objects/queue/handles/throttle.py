"""The rate limit of `Queue.work`, which takes one permit for each delivery.

Only a claim shows that there is a job. So the worker claims first, and asks for a permit without waiting. If
there is none, it requeues the item uncounted, waits for a permit, and claims again without waiting.

Invariants:
  1. A worker never waits for a permit while it holds an unstarted item, nor for an item while it holds a
     permit. So idle workers hoard no permits, which would start their next jobs in a burst.
  2. A permit is void if the connection has changed since it was requested. Otherwise a failover would start
     the jobs of all workers together, beside those that the refilled bucket allows.
  3. No fence refuses a permit, which would end the worker. Its claims wait for a lost lock's release.
"""

import contextlib
from collections.abc import Iterator
from typing import Final

from raftcoord.client.client import AsyncClientBase
from raftcoord.client.fencing.context import fenced_by
from raftcoord.client.states import ClientState
from raftcoord.objects.limit.handle import RateLimit
from raftcoord.objects.limit.operations import GiveBackMapped
from raftcoord.protocol.errors import Code, LimitReached, RaftcoordError

_GIVE_BACK_TIMEOUT_S: Final = 1.0


class Throttle:
    """One worker's permit. Use it on the event loop."""

    def __init__(self, rate: object, client: AsyncClientBase) -> None:
        if not isinstance(limit := getattr(rate, "_aio", rate), RateLimit):
            raise TypeError(f"rate must be a RateLimit, not {type(rate).__qualname__}")
        if limit.client is not client:
            raise ValueError(
                "rate must use the same client as the queue: create both from raftcoord, or both from"
                " raftcoord.aio, with the same client="
            )
        self._limit, self._client = limit, client
        self.must_wait = False  # an item was requeued for lack of a permit
        self._permit: int | None = None  # the result of `Take`
        self._is_void = False

    @contextlib.contextmanager
    def attempt(self) -> Iterator[None]:
        """Enclose one attempt to start a job. No permit outlives the block."""
        self._client.add_listener(self._on_state)
        try:
            yield
        finally:
            self._client.remove_listener(self._on_state)
            self._permit = None

    def _on_state(self, state: ClientState) -> None:
        self._is_void = True

    async def _take(self, wait_s: float | None) -> bool:
        self._is_void = False
        with fenced_by(()):
            code, payload = await self._limit._take(1, wait_s)
        if code not in (Code.OK, Code.HELD):
            self._limit._raise_for_code(code, payload)
        self._permit = None if code else payload
        return not code

    async def wait(self) -> None:
        """Wait for a permit."""
        if not await self._take(None):
            raise LimitReached(f"{self._limit._what} has too many permits reserved for waiting calls")
        self.must_wait = False

    async def spend(self) -> bool:
        """Return whether the claimed job may start now."""
        while self._permit is None or self._is_void:
            if not await self._take(0):
                self.must_wait = True
                return False
        return True

    async def give_back(self) -> None:
        """Return the permit, if the worker has waited for one and then found no item."""
        if self._permit is None:
            return
        operation = GiveBackMapped(self._limit._key, 1, self._permit, self._limit._bucket)
        with contextlib.suppress(RaftcoordError), fenced_by(()):  # the permit then stays taken, which is safe
            await self._client.request(operation, _GIVE_BACK_TIMEOUT_S)
