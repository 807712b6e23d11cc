# `make generate` writes this file from the `*handle.py` next to it. Edit those, and run it again.
"""The synchronous objects of this folder; `raftcoord.sync.handle` says what they have in common."""

from __future__ import annotations

from raftcoord.client.timeouts import Timeout
from raftcoord.objects.latch import handle
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name
from raftcoord.sync.client import Client
from raftcoord.sync.handle import SyncHandle, given_or_current


@public("raftcoord")
class Latch(SyncHandle):
    """A distributed countdown latch, which releases its waiters when its count reaches zero.

    The latch then stays open: `wait` returns immediately until the latch is deleted.

    Args:
        count: the initial count. All handles for the latch must use the same count.
        name: a str, int, bytes or a tuple of these; None generates a random name.
        client: the client to use; defaults to the current client.
    """

    _aio: handle.Latch

    def __init__(self, count: int, name: Name | None = None, client: Client | None = None) -> None:
        client = given_or_current(client)
        aio = handle.Latch(count, name, client.aio)
        SyncHandle.__init__(self, client, aio)

    def count_down(self, n: int = 1, timeout: Timeout = None) -> int:
        """Decrease the count by `n`, stopping at zero, and return the new count.

        Args:
            timeout: the time limit for the call; None uses the client's default timeout.

        Raises:
            InconsistentCount: the latch has a different initial count (a ValueError).
            CallTimeout: the call timed out and had no effect.
            OutcomeUnknown: the call timed out after it was sent, and may still take effect.
        """
        return self._client.run(self._aio.count_down(n, timeout))

    def wait(self, timeout: Timeout = None) -> bool:
        """Block until the count reaches zero. Return True, or False on timeout.

        Args:
            timeout: how long to wait; None waits indefinitely, and 0 does not wait.

        Raises:
            InconsistentCount: the latch has a different initial count (a ValueError).
            LatchDeleted: the latch was deleted during the wait (a RuntimeError).
        """
        return self._client.run(self._aio.wait(timeout))

    def count(self, timeout: Timeout = None) -> int:
        """Return the current count. Raises `InconsistentCount` if the initial count differs."""
        return self._client.run(self._aio.count(timeout))

    def delete(self, timeout: Timeout = None) -> bool:
        """Delete the latch so that its name can be reused. Return whether it existed.

        Blocked `wait` calls raise `LatchDeleted`. A latch stays in the store until you delete it.
        """
        return self._client.run(self._aio.delete(timeout))
