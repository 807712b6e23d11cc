# `make generate` writes this file from the `*handle.py` next to it. Edit those, and run it again.
"""The synchronous objects of this folder; `raftcoord.sync.handle` says what they have in common."""

from __future__ import annotations

from collections.abc import Callable

from raftcoord.client.ownership import on_behalf_of_this_thread
from raftcoord.client.timeouts import Timeout
from raftcoord.objects.semaphore import handle
from raftcoord.objects.semaphore.handle import SemaphoreStatus
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name
from raftcoord.sync.client import Client
from raftcoord.sync.handle import SyncHandle, given_or_current, on_callback_thread
from raftcoord.sync.lease_handle import SyncLeaseBlock


@public("raftcoord")
class Semaphore(SyncLeaseBlock):
    """Limits how many clients do something at a time: they share `max_leases` leases.

    A lease is held only while the client's session lives. If the session is lost, the client learns of it
    (`on_lost`, `LockLost`) before the replicas grant the lease to another client. A handle may hold several
    leases. Waiting calls are served in their order.

    Args:
        max_leases: how many leases there are. All handles of one semaphore must agree.
        name: a str, int, bytes or tuple of these; None makes a random one.
        client: the client to use; None takes the current one.
        on_lost: called, without arguments, when leases are lost while they are held; it has its own thread.
    """

    _aio: handle.Semaphore

    def __init__(
        self,
        max_leases: int = 1,
        name: Name | None = None,
        client: Client | None = None,
        *,
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        client = given_or_current(client)
        aio = handle.Semaphore(max_leases, name, client.aio, on_lost=on_callback_thread(on_lost))
        SyncHandle.__init__(self, client, aio)

    @property
    def max_leases(self) -> int:
        with on_behalf_of_this_thread():
            return self._aio.max_leases

    def acquire(self, timeout: Timeout = None) -> bool:
        """Acquire a lease; return whether that succeeded.

        Args:
            timeout: None waits for ever, 0 does not wait.

        Raises:
            InconsistentMaxLeases: the semaphore exists with another `max_leases` (a ValueError).
            SemaphoreClosed: the semaphore was closed while the call waited, or this handle has closed it or
                learned of that before (a RuntimeError). Any other handle makes a new semaphore.
            SessionLost: as for `Lock.acquire`.
        """
        return self._client.run(self._aio.acquire(timeout), self._acquired)

    def release(self, timeout: Timeout = None) -> bool:
        """Release a lease: if this thread holds several, the last that it acquired.

        Returns:
            False if the call timed out. The client then repeats it in the background; do not call it again
            for the same lease.

        Raises:
            NotHolder: this thread holds no lease through this handle (a RuntimeError).
            LockLost: this thread lost the lease; another client may hold it.
            SemaphoreClosed: another handle has closed the semaphore.
        """
        return self._client.run(self._aio.release(timeout))

    def get_value(self, timeout: Timeout = None) -> int:
        """Return how many leases are held, by all clients together."""
        return self._client.run(self._aio.get_value(timeout))

    def status(self, timeout: Timeout = None) -> SemaphoreStatus | None:
        """Return the numbers of the semaphore; None before its first acquire, and once it is closed."""
        return self._client.run(self._aio.status(timeout))

    def close(self, timeout: Timeout = None) -> None:
        """Remove the semaphore. Its leases become invalid, and waiting calls raise `SemaphoreClosed`.

        This handle cannot be used any more. A new handle of the same name makes a new semaphore.
        """
        self._client.run(self._aio.close(timeout))
