"""A distributed barrier for asyncio."""

from threading import BrokenBarrierError
from typing import Any, ClassVar, NamedTuple, overload

from raftcoord.client.client import AsyncClientBase
from raftcoord.client.handle import (
    Errors,
    Handle,
    accepts_name_first,
    checked_count,
    count_and_name,
    reject_misplaced_client,
)
from raftcoord.client.timeouts import Timeout
from raftcoord.objects.barrier.operations import Arrive, Break, Reset, Status
from raftcoord.protocol.errors import Code, Conflict, Rejected
from raftcoord.protocol.operation import HOLDERS_MAX
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name


@public("raftcoord")
class BarrierBroken(Rejected, BrokenBarrierError):
    """The barrier was broken before all parties arrived, or was reset while the call was waiting.

    Cause: A party timed out, was cancelled or lost its session, or a client called `abort` or `reset`.

    Cure: Find out which party is missing. Have one client call `reset`, and only then have all parties wait
    again: a further `reset` fails the parties that are already waiting.
    """


@public("raftcoord")
class InconsistentParties(Conflict, ValueError):
    """The barrier is in use with a different number of parties.

    Cause: Clients disagree about `parties`, or two groups share a name.

    Cure: Pass the same number everywhere, and give each group its own name.
    """


@public("raftcoord")
class BarrierStatus(NamedTuple):
    """The number of waiting parties, and whether the barrier is broken."""

    waiting: int
    is_broken: bool


@public("raftcoord.aio")
class Barrier(Handle):
    """A distributed, reusable barrier: each party blocks until all parties have arrived.

    Only live parties pass: when the last party arrives, the cluster first has the other parties' clients
    confirm that they are still waiting.

    As with `threading.Barrier`, a party that times out, is cancelled or loses its session breaks the barrier
    for all parties, until a client calls `reset`. If that party is partitioned from the cluster, the others
    find out when it reconnects or its session expires. If its call never reached the cluster and its session
    expires, they are never told, so always pass a timeout to `wait`.

    Args:
        parties: the number of parties. All handles for the barrier must use the same number.
        name: a str, int, bytes or a tuple of these; None generates a random name.
        client: the client to use; defaults to the current client.
    """

    KIND: ClassVar[str] = "barrier"
    ERRORS: ClassVar[Errors] = {
        Code.CANCELLED: (BarrierBroken, "is broken: not all parties arrived in time"),
        Code.CLOSED: (BarrierBroken, "is broken"),
        Code.CONFLICT: (
            InconsistentParties,
            "has {answer[0]} parties, not {handle.parties}: pass the same number everywhere, or "
            "give each group its own name",
        ),
    }

    @overload
    def __init__(
        self, parties: int | Name, name: Name | None = None, client: AsyncClientBase | None = None
    ) -> None: ...
    @overload
    def __init__(
        self, name: str | bytes | tuple[Any, ...], /, *, parties: int, client: AsyncClientBase | None = None
    ) -> None: ...
    @accepts_name_first
    def __init__(
        self, parties: int | Name, name: Name | None = None, client: AsyncClientBase | None = None
    ) -> None:
        reject_misplaced_client(parties=parties, name=name)
        number, name = count_and_name(parties, name)
        self._parties = checked_count(number, HOLDERS_MAX, "parties", "Barrier")
        super().__init__(name, client)

    def _options(self) -> dict[str, Any]:
        return {**super()._options(), "parties": self._parties}

    @property
    def parties(self) -> int:
        return self._parties

    async def wait(self, timeout: Timeout = None) -> int:
        """Block until all parties have arrived, and return this party's arrival index, starting at 0.

        Args:
            timeout: how long to wait; None waits indefinitely. Timing out breaks the barrier, so 0 breaks it
                immediately unless this is the last party. With 0, the last party cannot wait for the others
                to confirm, so a killed party counts until its session ends.

        Raises:
            BarrierBroken: not all parties arrived (a threading.BrokenBarrierError).
            InconsistentParties: the barrier has a different number of parties (a ValueError).
            SessionLost: the session ended during the wait. This breaks the barrier, unless all parties had
                already arrived or the call had not reached the cluster.
        """
        return await self._call(Arrive(self._key, self._parties), timeout)

    async def abort(self, timeout: Timeout = None) -> None:
        """Break the barrier. Current and future `wait` calls raise `BarrierBroken` until it is reset."""
        await self._call(Break(self._key), timeout)

    async def reset(self, timeout: Timeout = None) -> None:
        """Return the barrier to its empty, unbroken state. Blocked `wait` calls raise `BarrierBroken`."""
        await self._call(Reset(self._key), timeout)

    async def status(self, timeout: Timeout = None) -> BarrierStatus:
        """Return the number of waiting parties, and whether the barrier is broken."""
        return BarrierStatus(*await self._call(Status(self._key), timeout))
