"""A barrier among all clients, for asyncio."""

from __future__ import annotations

from threading import BrokenBarrierError
from typing import Any, ClassVar, NamedTuple

from raftcoord.client.client import Client
from raftcoord.client.handle import Errors, Handle, checked_count
from raftcoord.client.timeouts import Timeout
from raftcoord.objects.barrier.operations import Arrive, Break, Reset, Status
from raftcoord.protocol.errors import Code, Conflict, Rejected
from raftcoord.protocol.operation import HOLDERS_MAX
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name


@public("raftcoord")
class BarrierBroken(Rejected, BrokenBarrierError):
    """A party left the barrier before all had arrived, or it was reset while the call waited.

    Cause: A party timed out, was cancelled, or lost its session.

    Cure: Find out which party is missing, call `reset`, and let all of them wait again.
    """


@public("raftcoord")
class InconsistentParties(Conflict, ValueError):
    """The barrier has another number of parties.

    Cause: Programs disagree about `parties`, or two groups use one name.

    Cure: Use the same number everywhere, and a name of its own for each group.
    """


@public("raftcoord")
class BarrierStatus(NamedTuple):
    """How many parties wait, and whether the barrier is broken."""

    waiting: int
    is_broken: bool


@public("raftcoord.aio")
class Barrier(Handle):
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

    KIND: ClassVar[str] = "barrier"
    ERRORS: ClassVar[Errors] = {
        Code.CANCELLED: (BarrierBroken, "is broken: not all parties arrived in time"),
        Code.CLOSED: (BarrierBroken, "is broken"),
        Code.CONFLICT: (
            InconsistentParties,
            "has {answer[0]} parties, not {handle.parties}. Give the same number everywhere, or take another "
            "name for each group",
        ),
    }

    def __init__(self, parties: int, name: Name | None = None, client: Client | None = None) -> None:
        self._parties = checked_count(parties, HOLDERS_MAX, "parties", "Barrier")
        super().__init__(name, client)

    def _options(self) -> dict[str, Any]:
        return {**super()._options(), "parties": self._parties}

    @property
    def parties(self) -> int:
        return self._parties

    async def wait(self, timeout: Timeout = None) -> int:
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
        return await self._call(Arrive(self._key, self._parties), timeout)

    async def abort(self, timeout: Timeout = None) -> None:
        """Break the barrier: all calls of `wait`, present and future, raise `BarrierBroken`."""
        await self._call(Break(self._key), timeout)

    async def reset(self, timeout: Timeout = None) -> None:
        """Repair the barrier, and empty it: calls that wait raise `BarrierBroken`."""
        await self._call(Reset(self._key), timeout)

    async def status(self, timeout: Timeout = None) -> BarrierStatus:
        """Return how many parties wait, and whether the barrier is broken."""
        return BarrierStatus(*await self._call(Status(self._key), timeout))
