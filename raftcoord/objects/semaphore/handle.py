"""A semaphore among all clients, for asyncio."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import partial
from typing import Any, ClassVar, NamedTuple

from raftcoord.client.client import Client
from raftcoord.client.handle import Errors, checked_count
from raftcoord.client.holdings import Hold
from raftcoord.client.lease_handle import LeaseBlock, acquires
from raftcoord.client.ownership import owned_by_caller
from raftcoord.client.timeouts import Timeout
from raftcoord.objects.semaphore.operations import Acquire, Close, Release, Status
from raftcoord.protocol.errors import Code, Conflict, LockLost, NotHolder, OutcomeUnknown, Rejected
from raftcoord.protocol.operation import HOLDERS_MAX
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name


@public("raftcoord")
class SemaphoreClosed(Rejected, RuntimeError):
    """The semaphore was closed.

    Cause: Another client, or another thread, called `close`.

    Cure: Make a new handle: it makes a new semaphore of that name.
    """


@public("raftcoord")
class InconsistentMaxLeases(Conflict, ValueError):
    """The semaphore exists with another `max_leases`.

    Cause: Programs disagree about `max_leases`.

    Cure: Use the same number everywhere. To change it, `close` the semaphore first.
    """


@public("raftcoord")
class SemaphoreStatus(NamedTuple):
    """How many leases there are, how many of them are held, and how many calls wait for one."""

    max_leases: int
    leases: int
    waiting: int


@public("raftcoord.aio")
class Semaphore(LeaseBlock):
    """Limits how many clients do something at a time: they share `max_leases` leases.

    A lease is held only while the client's session lives. If the session is lost, the client learns of it
    (`on_lost`, `LockLost`) before the replicas grant the lease to another client. A handle may hold several
    leases. Waiting calls are served in their order.

    Args:
        max_leases: how many leases there are. All handles of one semaphore must agree.
        name: a str, int, bytes or tuple of these; None makes a random one.
        client: the client to use; None takes the current one.
        on_lost: called, without arguments, when leases are lost while they are held; it must not block.
    """

    KIND: ClassVar[str] = "semaphore"
    ERRORS: ClassVar[Errors] = {
        Code.CONFLICT: (
            InconsistentMaxLeases,
            "has a max_leases of {answer[0]}, not {handle.max_leases}. Give the same number everywhere, or "
            "`close` the semaphore first",
        ),
        Code.CLOSED: (SemaphoreClosed, "was closed"),
        Code.NOT_HOLDER: (SemaphoreClosed, "was closed, and its leases are invalid"),
    }

    def __init__(
        self,
        max_leases: int = 1,
        name: Name | None = None,
        client: Client | None = None,
        *,
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        self._max_leases = check_max_leases(max_leases)
        super().__init__(name, client, on_lost=on_lost)
        self._is_closed = False
        self._closes_in_flight = 0

    def _options(self) -> dict[str, Any]:
        return {**super()._options(), "max_leases": self._max_leases}

    @property
    def max_leases(self) -> int:
        return self._max_leases

    @acquires
    async def acquire(self, timeout: Timeout = None) -> bool:
        """Acquire a lease; return whether that succeeded.

        Args:
            timeout: None waits for ever, 0 does not wait.

        Raises:
            InconsistentMaxLeases: the semaphore exists with another `max_leases` (a ValueError).
            SemaphoreClosed: the semaphore was closed while the call waited, or this handle has closed it or
                learned of that before (a RuntimeError). Any other handle makes a new semaphore.
            SessionLost: as for `Lock.acquire`.
        """
        if self._is_closing_or_closed:
            raise SemaphoreClosed(f"{self._what} is closed")
        try:
            fence = await self._request_grant(
                Acquire(self._key, self._max_leases, self.is_named), True, timeout
            )
        except SemaphoreClosed:
            self._is_closed = True
            raise
        if fence is None:
            return False
        hold = self._remember(fence)
        if self._is_closed:
            # The lease may be of a new semaphore: the request was sent before the close and applied after it.
            with contextlib.suppress(OutcomeUnknown, LockLost):
                await self._release(hold, None)
            raise SemaphoreClosed(f"{self._what} is closed")
        return True

    @owned_by_caller
    async def release(self, timeout: Timeout = None) -> bool:
        """Release a lease: if this task holds several, the last that it acquired.

        Returns:
            False if the call timed out. The client then repeats it in the background; do not call it again
            for the same lease.

        Raises:
            NotHolder: this task holds no lease through this handle (a RuntimeError).
            LockLost: this task lost the lease; another client may hold it.
            SemaphoreClosed: another handle has closed the semaphore.
        """
        try:
            await self._release(None, timeout)
        except OutcomeUnknown:
            return False
        return True

    async def get_value(self, timeout: Timeout = None) -> int:
        """Return how many leases are held, by all clients together."""
        status = await self.status(timeout)
        return 0 if status is None else status.leases

    async def status(self, timeout: Timeout = None) -> SemaphoreStatus | None:
        """Return the numbers of the semaphore; None before its first acquire, and once it is closed."""
        status = await self._call(Status(self._key), timeout)
        return None if status is None else SemaphoreStatus(*status)

    async def close(self, timeout: Timeout = None) -> None:
        """Remove the semaphore. Its leases become invalid, and waiting calls raise `SemaphoreClosed`.

        This handle cannot be used any more. A new handle of the same name makes a new semaphore.
        """
        self._closes_in_flight += 1  # an acquire that succeeds after the close would be of a new semaphore
        try:
            await self._call(Close(self._key), timeout)
            self._is_closed = True
            self._holdings.forget_all()
        finally:
            self._closes_in_flight -= 1

    @property
    def _is_closing_or_closed(self) -> bool:
        return self._is_closed or self._closes_in_flight > 0

    async def _release(self, hold: Hold | None, timeout: Timeout) -> None:
        try:
            await self._release_hold(hold, partial(Release, self._key), timeout)
        except NotHolder:
            if not self._is_closed:
                raise
        except SemaphoreClosed:
            if not self._is_closing_or_closed:
                self._is_closed = True
                raise


def check_max_leases(max_leases: int) -> int:
    """Return a semaphore's bound. Raises TypeError or ValueError."""
    return checked_count(max_leases, HOLDERS_MAX, "max_leases", "Semaphore")
