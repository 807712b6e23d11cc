"""An event that all clients see, for asyncio."""

from __future__ import annotations

from typing import ClassVar

from raftcoord.client.handle import Handle
from raftcoord.client.timeouts import Timeout, parse_timeout
from raftcoord.objects.event.operations import Clear, IsSet, Set, Wait
from raftcoord.protocol.errors import CallTimeout
from raftcoord.protocol.public import public


@public("raftcoord.aio")
class Event(Handle):
    """A flag that is clear until a client sets it, and that any number of clients wait for.

    It stays set even if that client ends. `set` ends all waits, even if `clear` follows at once.

    Args:
        name: a str, int, bytes or tuple of these; None makes a random one.
        client: the client to use; None takes the current one.
    """

    KIND: ClassVar[str] = "event"

    async def wait(self, timeout: Timeout = None) -> bool:
        """Wait until the event is set; return False if that times out.

        Args:
            timeout: None waits for ever, 0 does not wait.
        """
        if parse_timeout(timeout) == 0:
            return await self._call(IsSet(self._key), None)
        try:
            await self._call(Wait(self._key), timeout)
        except CallTimeout:
            return False
        return True

    async def set(self, timeout: Timeout = None) -> bool:
        """Set the event; return whether it was clear.

        Args:
            timeout: how long the call may take; None takes the client's own timeout.

        Raises:
            CallTimeout: the call timed out, and had no effect.
            OutcomeUnknown: the call timed out after it was sent, and may still take effect.
        """
        return await self._call(Set(self._key), timeout)

    async def clear(self, timeout: Timeout = None) -> bool:
        """Clear the event; return whether it was set. Raises: as `set`."""
        return await self._call(Clear(self._key), timeout)

    async def is_set(self, timeout: Timeout = None) -> bool:
        """Return whether the event is set."""
        return await self._call(IsSet(self._key), timeout)
