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
    """A point that a number of parties reach together: each waits there until all have arrived.

    It can be used again and again. As with `threading.Barrier`, a party that times out, is cancelled or loses
    its session breaks it for all, until a client calls `reset`. If the party is cut off at that moment, the
    others learn of it when its client is connected again, or when its session expires. Only a party whose
    call never reached the replicas can lose its session unnoticed: a timeout bounds the wait of the others.

    Args:
        parties: how many parties wait for each other. All handles of one barrier must agree.
        name: a str, int, bytes or tuple of these; None makes a random one.
        client: the client to use; None takes the current one.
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
        """Wait until all parties have arrived; return how many arrived before this one.

        Args:
            timeout: None waits for ever. A call that times out breaks the barrier. With 0 that happens at
                once, unless this is the last party.

        Raises:
            BarrierBroken: not all parties arrived (a threading.BrokenBarrierError).
            InconsistentParties: the barrier has another number of parties (a ValueError).
            SessionLost: the client's session ended while the call waited. That broke the barrier, unless all
                parties had arrived before, or the call had not reached the replicas.
        """
        return self._client.run(self._aio.wait(timeout))

    def abort(self, timeout: Timeout = None) -> None:
        """Break the barrier: all calls of `wait`, present and future, raise `BarrierBroken`."""
        self._client.run(self._aio.abort(timeout))

    def reset(self, timeout: Timeout = None) -> None:
        """Repair the barrier, and empty it: calls that wait raise `BarrierBroken`."""
        self._client.run(self._aio.reset(timeout))

    def status(self, timeout: Timeout = None) -> BarrierStatus:
        """Return how many parties wait, and whether the barrier is broken."""
        return self._client.run(self._aio.status(timeout))
