# `make generate` writes this file from the `*handle.py` next to it. Edit those, and run it again.
"""The synchronous objects of this folder; `raftcoord.sync.handle` says what they have in common."""

from __future__ import annotations

from raftcoord.client.ownership import on_behalf_of_this_thread
from raftcoord.client.timeouts import Timeout
from raftcoord.objects.barrier import handle
from raftcoord.objects.barrier.handle import BarrierStatus
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name
from raftcoord.sync.client import Client
from raftcoord.sync.handle import SyncHandle, given_or_current


@public("raftcoord")
class Barrier(SyncHandle):
    """A distributed, reusable barrier: each party blocks until all parties have arrived.

    As with `threading.Barrier`, a party that times out, is cancelled or loses its session breaks the barrier
    for all parties, until a client calls `reset`. If that party is partitioned from the cluster, the others
    find out when it reconnects or its session expires. If its call never reached the cluster and its session
    expires, they are never told, so always pass a timeout to `wait`.

    Args:
        parties: the number of parties. All handles for the barrier must use the same number.
        name: a str, int, bytes or a tuple of these; None generates a random name.
        client: the client to use; defaults to the current client.
    """

    _aio: handle.Barrier

    def __init__(self, parties: int, name: Name | None = None, client: Client | None = None) -> None:
        client = given_or_current(client)
        aio = handle.Barrier(parties, name, client.aio)
        SyncHandle.__init__(self, client, aio)

    @property
    def parties(self) -> int:
        with on_behalf_of_this_thread():
            return self._aio.parties

    def wait(self, timeout: Timeout = None) -> int:
        """Block until all parties have arrived, and return this party's arrival index, starting at 0.

        Args:
            timeout: how long to wait; None waits indefinitely. Timing out breaks the barrier, so 0 breaks it
                immediately unless this is the last party.

        Raises:
            BarrierBroken: not all parties arrived (a threading.BrokenBarrierError).
            InconsistentParties: the barrier has a different number of parties (a ValueError).
            SessionLost: the session ended during the wait. This breaks the barrier, unless all parties had
                already arrived or the call had not reached the cluster.
        """
        return self._client.run(self._aio.wait(timeout))

    def abort(self, timeout: Timeout = None) -> None:
        """Break the barrier. Current and future `wait` calls raise `BarrierBroken` until it is reset."""
        self._client.run(self._aio.abort(timeout))

    def reset(self, timeout: Timeout = None) -> None:
        """Return the barrier to its empty, unbroken state. Blocked `wait` calls raise `BarrierBroken`."""
        self._client.run(self._aio.reset(timeout))

    def status(self, timeout: Timeout = None) -> BarrierStatus:
        """Return the number of waiting parties, and whether the barrier is broken."""
        return self._client.run(self._aio.status(timeout))
