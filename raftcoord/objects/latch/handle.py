"""A latch that all clients see, for asyncio."""

from __future__ import annotations

from typing import Any, ClassVar

from raftcoord.client.client import Client
from raftcoord.client.handle import Errors, Handle, checked_count
from raftcoord.client.timeouts import Timeout, parse_timeout
from raftcoord.objects.latch.operations import COUNT_MAX, CountDown, Delete, Left, Wait
from raftcoord.protocol.errors import CallTimeout, Code, Conflict, Rejected
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name


@public("raftcoord")
class InconsistentCount(Conflict, ValueError):
    """The latch began with another count.

    Cause: Programs disagree about `count`, or the latch of an earlier run was not deleted.

    Cure: Use the same count everywhere. Delete a latch after use, or take a new name.
    """


@public("raftcoord")
class LatchDeleted(Rejected, RuntimeError):
    """The latch was deleted while the call waited.

    Cause: Another client called `delete`.

    Cure: Delete a latch only after all waits for it have ended.
    """


@public("raftcoord.aio")
class Latch(Handle):
    """A count that some clients reduce to 0, while any number of clients wait for that.

    Once the count is 0, it stays so: later calls of `wait` return at once, until the latch is deleted.

    Args:
        count: the count at the beginning. All handles of one latch must agree.
        name: a str, int, bytes or tuple of these; None makes a random one.
        client: the client to use; None takes the current one.
    """

    KIND: ClassVar[str] = "latch"
    ERRORS: ClassVar[Errors] = {
        Code.CONFLICT: (
            InconsistentCount,
            "began with a count of {answer[0]}, not {handle._begins_at}. Give the same count everywhere, "
            "`delete` the latch first, or take a new name",
        ),
        Code.CLOSED: (LatchDeleted, "was deleted"),
    }

    def __init__(self, count: int, name: Name | None = None, client: Client | None = None) -> None:
        self._begins_at = checked_count(count, COUNT_MAX, "count", "Latch")
        super().__init__(name, client)

    def _options(self) -> dict[str, Any]:
        return {**super()._options(), "count": self._begins_at}

    async def count_down(self, n: int = 1, timeout: Timeout = None) -> int:
        """Subtract `n` from the count, and return the new count. It does not go below 0.

        Args:
            timeout: how long the call may take; None takes the client's own timeout.

        Raises:
            InconsistentCount: the latch began with another count (a ValueError).
            CallTimeout: the call timed out, and had no effect.
            OutcomeUnknown: the call timed out after it was sent, and may still take effect.
        """
        n = checked_count(n, COUNT_MAX, "n")
        return await self._call(CountDown(self._key, self._begins_at, n), timeout)

    async def wait(self, timeout: Timeout = None) -> bool:
        """Wait until the count is 0; return False if that times out.

        Args:
            timeout: None waits for ever, 0 does not wait.

        Raises:
            InconsistentCount: the latch began with another count (a ValueError).
            LatchDeleted: the latch was deleted while the call waited (a RuntimeError).
        """
        if parse_timeout(timeout) == 0:
            return await self._call(Left(self._key, self._begins_at), None) == 0
        try:
            await self._call(Wait(self._key, self._begins_at), timeout)
        except CallTimeout:
            return False
        return True

    async def count(self, timeout: Timeout = None) -> int:
        """Return the count. Raises: as `count_down`."""
        return await self._call(Left(self._key, self._begins_at), timeout)

    async def delete(self, timeout: Timeout = None) -> bool:
        """Remove the latch, so that its name can be used for a new one; return whether it existed.

        Calls that wait for it raise `LatchDeleted`. A latch stays in the store until it is deleted.
        """
        return await self._call(Delete(self._key), timeout)
