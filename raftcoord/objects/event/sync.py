# `make generate` writes this file from the `*handle.py` next to it. Edit those, and run it again.
"""The synchronous objects of this folder; `raftcoord.sync.handle` says what they have in common."""

from __future__ import annotations

from raftcoord.client.timeouts import Timeout
from raftcoord.objects.event import handle
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name
from raftcoord.sync.client import Client
from raftcoord.sync.handle import SyncHandle, given_or_current


@public("raftcoord")
class Event(SyncHandle):
    """A distributed event: a shared flag that any number of clients can wait for.

    The event starts out clear. Once set, it stays set even if the client that set it exits. `set` wakes all
    waiters, even if `clear` follows immediately.

    Args:
        name: a str, int, bytes or a tuple of these; None generates a random name.
        client: the client to use; defaults to the current client.
    """

    _aio: handle.Event

    def __init__(self, name: Name | None = None, client: Client | None = None) -> None:
        client = given_or_current(client)
        aio = handle.Event(name, client.aio)
        SyncHandle.__init__(self, client, aio)

    def wait(self, timeout: Timeout = None) -> bool:
        """Block until the event is set. Return True, or False on timeout.

        Args:
            timeout: how long to wait; None waits indefinitely, and 0 does not wait.
        """
        return self._client.run(self._aio.wait(timeout))

    def set(self, timeout: Timeout = None) -> bool:
        """Set the event and wake all waiters. Return whether it was previously clear.

        Args:
            timeout: the time limit for the call; None uses the client's default timeout.

        Raises:
            CallTimeout: the call timed out and had no effect.
            OutcomeUnknown: the call timed out after it was sent, and may still take effect.
        """
        return self._client.run(self._aio.set(timeout))

    def clear(self, timeout: Timeout = None) -> bool:
        """Clear the event. Return whether it was previously set. Raises the same errors as `set`."""
        return self._client.run(self._aio.clear(timeout))

    def is_set(self, timeout: Timeout = None) -> bool:
        """Return whether the event is set."""
        return self._client.run(self._aio.is_set(timeout))
