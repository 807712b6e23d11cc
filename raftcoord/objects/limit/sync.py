# `make generate` writes this file from the `*handle.py` next to it. Edit those, and run it again.
"""The synchronous objects of this folder; `raftcoord.sync.handle` says what they have in common."""

from __future__ import annotations

from raftcoord.client.timeouts import Timeout
from raftcoord.objects.limit import handle
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name
from raftcoord.sync.client import Client
from raftcoord.sync.handle import SyncHandle, given_or_current


@public("raftcoord")
class RateLimit(SyncHandle):
    """Lets all clients together do something `limit` times in each `per`, such as 100 calls a minute.

    After a pause, up to `limit` may come at once; then they come evenly. Calls stand in line, and get their
    turns by the clock of the cluster. A call that is cancelled, times out or loses its client takes nothing.

    Args:
        name: a str, int, bytes or tuple of these; None makes a random one.
        limit: how often. If programs give different limits, that of the newest call counts for all.
        per: the time for that.
        client: the client to use; None takes the current one.
    """

    _aio: handle.RateLimit

    def __init__(
        self, name: Name | None = None, limit: int = 1, per: Timeout = "1s", client: Client | None = None
    ) -> None:
        client = given_or_current(client)
        aio = handle.RateLimit(name, limit, per, client.aio)
        SyncHandle.__init__(self, client, aio)

    def acquire(self, cost: int = 1, timeout: Timeout = None) -> bool:
        """Wait for a turn; return False at once if it would come too late. Then nothing is taken.

        Args:
            cost: how much of the limit this takes.
            timeout: how long to wait for the turn; None for ever, 0 does not wait.

        Raises:
            OutcomeUnknown: no replica answered; the turn may be taken.
            UnsupportedVersion: the cluster needs `raftcoord upgrade` first.
        """
        return self._client.run(self._aio.acquire(cost, timeout))

    def retry_after(self, cost: int = 1, timeout: Timeout = None) -> float:
        """Return in how many seconds `acquire` would have its turn. Takes nothing."""
        return self._client.run(self._aio.retry_after(cost, timeout))
