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
    """A distributed rate limiter: a token bucket that allows `limit` permits every `per` across all clients.

    The bucket starts full and refills evenly, so an idle period allows a burst of up to `limit` permits.
    Waiters are served in arrival order, using cluster time. A call that is cancelled, times out or loses its
    client while waiting consumes no permits.

    Args:
        name: a str, int, bytes or a tuple of these; None generates a random name.
        limit: the number of permits per period, which is also the burst size. If clients pass different
            limits, the limit of the latest call applies to all of them.
        per: the period, such as "1m".
        client: the client to use; defaults to the current client.
    """

    _aio: handle.RateLimit

    def __init__(
        self, name: Name | None = None, limit: int = 1, per: Timeout = "1s", client: Client | None = None
    ) -> None:
        client = given_or_current(client)
        aio = handle.RateLimit(name, limit, per, client.aio)
        SyncHandle.__init__(self, client, aio)

    def acquire(self, cost: int = 1, timeout: Timeout = None) -> bool:
        """Block until `cost` permits are available, take them and return True.

        If they would not be available within the timeout, return False immediately and take nothing.

        Args:
            cost: the number of permits to take, at most `limit`.
            timeout: how long to wait; None waits indefinitely, and 0 does not wait.

        Raises:
            OutcomeUnknown: no replica responded, and the permits may have been taken.
            UnsupportedVersion: the cluster needs `raftcoord upgrade` first.
        """
        return self._client.run(self._aio.acquire(cost, timeout))

    def retry_after(self, cost: int = 1, timeout: Timeout = None) -> float:
        """Return how many seconds `acquire` would have to wait, without taking any permits."""
        return self._client.run(self._aio.retry_after(cost, timeout))
