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
    """A count that some clients reduce to 0, while any number of clients wait for that.

    Once the count is 0, it stays so: later calls of `wait` return at once, until the latch is deleted.

    Args:
        count: the count at the beginning. All handles of one latch must agree.
        name: a str, int, bytes or tuple of these; None makes a random one.
        client: the client to use; None takes the current one.
    """

    _aio: handle.Latch

    def __init__(self, count: int, name: Name | None = None, client: Client | None = None) -> None:
        client = given_or_current(client)
        aio = handle.Latch(count, name, client.aio)
        SyncHandle.__init__(self, client, aio)

    def count_down(self, n: int = 1, timeout: Timeout = None) -> int:
        """Subtract `n` from the count, and return the new count. It does not go below 0.

        Args:
            timeout: how long the call may take; None takes the client's own timeout.

        Raises:
            InconsistentCount: the latch began with another count (a ValueError).
            CallTimeout: the call timed out, and had no effect.
            OutcomeUnknown: the call timed out after it was sent, and may still take effect.
        """
        return self._client.run(self._aio.count_down(n, timeout))

    def wait(self, timeout: Timeout = None) -> bool:
        """Wait until the count is 0; return False if that times out.

        Args:
            timeout: None waits for ever, 0 does not wait.

        Raises:
            InconsistentCount: the latch began with another count (a ValueError).
            LatchDeleted: the latch was deleted while the call waited (a RuntimeError).
        """
        return self._client.run(self._aio.wait(timeout))

    def count(self, timeout: Timeout = None) -> int:
        """Return the count. Raises: as `count_down`."""
        return self._client.run(self._aio.count(timeout))

    def delete(self, timeout: Timeout = None) -> bool:
        """Remove the latch, so that its name can be used for a new one; return whether it existed.

        Calls that wait for it raise `LatchDeleted`. A latch stays in the store until it is deleted.
        """
        return self._client.run(self._aio.delete(timeout))
