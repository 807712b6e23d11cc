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
    """A distributed counting semaphore, which limits concurrency to `max_leases` across all clients.

    A lease is held only as long as the client's session. If the session is lost, a running client finds out,
    through `on_lost` and `LockLost`, before the lease is granted to another client. Each lease has a fencing
    token (`fence`). One handle can hold several leases, and waiters are served in arrival order.

    Args:
        max_leases: the number of leases. All handles for the semaphore must use the same number.
        name: a str, int, bytes or a tuple of these; None generates a random name.
        client: the client to use; defaults to the current client.
        on_lost: called with no arguments if held leases are lost; it has its own thread.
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
        """Acquire a lease, and return whether it was acquired.

        Args:
            timeout: how long to wait; None waits indefinitely, and 0 does not wait.

        Raises:
            InconsistentMaxLeases: the semaphore exists with a different `max_leases` (a ValueError).
            SemaphoreClosed: the semaphore was closed during the wait, or this handle already knows that it is
                closed (a RuntimeError). Any other handle creates a new semaphore instead.
            SessionLost: in the same cases as for `Lock.acquire`.
        """
        return self._client.run(self._aio.acquire(timeout), self._acquired)

    def release(self, timeout: Timeout = None) -> bool:
        """Release the lease that this thread acquired most recently.

        Returns:
            True, or False if the call timed out. The client then keeps retrying in the background, so do not
            release the same lease again.

        Raises:
            NotHolder: this thread holds no lease through this handle (a RuntimeError).
            LockLost: this thread lost the lease, and another client may hold it.
            SemaphoreClosed: another handle closed the semaphore.
        """
        return self._client.run(self._aio.release(timeout))

    def get_value(self, timeout: Timeout = None) -> int:
        """Return the number of leases currently held across all clients."""
        return self._client.run(self._aio.get_value(timeout))

    def status(self, timeout: Timeout = None) -> SemaphoreStatus | None:
        """Return the semaphore's status, or None if it has never been acquired or has been closed."""
        return self._client.run(self._aio.status(timeout))

    def close(self, timeout: Timeout = None) -> None:
        """Delete the semaphore. Its leases become invalid, and blocked calls raise `SemaphoreClosed`.

        This handle is unusable afterwards. A new handle with the same name creates a new semaphore.
        """
        self._client.run(self._aio.close(timeout))
