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
    """A flag that is clear until a client sets it, and that any number of clients wait for.

    It stays set even if that client ends. `set` ends all waits, even if `clear` follows at once.

    Args:
        name: a str, int, bytes or tuple of these; None makes a random one.
        client: the client to use; None takes the current one.
    """

    _aio: handle.Event

    def __init__(self, name: Name | None = None, client: Client | None = None) -> None:
        client = given_or_current(client)
        aio = handle.Event(name, client.aio)
        SyncHandle.__init__(self, client, aio)

    def wait(self, timeout: Timeout = None) -> bool:
        """Wait until the event is set; return False if that times out.

        Args:
            timeout: None waits for ever, 0 does not wait.
        """
        return self._client.run(self._aio.wait(timeout))

    def set(self, timeout: Timeout = None) -> bool:
        """Set the event; return whether it was clear.

        Args:
            timeout: how long the call may take; None takes the client's own timeout.

        Raises:
            CallTimeout: the call timed out, and had no effect.
            OutcomeUnknown: the call timed out after it was sent, and may still take effect.
        """
        return self._client.run(self._aio.set(timeout))

    def clear(self, timeout: Timeout = None) -> bool:
        """Clear the event; return whether it was set. Raises: as `set`."""
        return self._client.run(self._aio.clear(timeout))

    def is_set(self, timeout: Timeout = None) -> bool:
        """Return whether the event is set."""
        return self._client.run(self._aio.is_set(timeout))
