"""How the leader of an election says who it is: in the variable of the election's name.

That variable may have another use, or the store may be full. The leader leads all the same, and says who it
is as soon as it can.

Invariants:
  1. Only the holder of the lock sets the variable: both are in one transaction.
  2. It replaces nothing that others have set, with one exception: the time that a schedule of this name
     leaves there for programs of release 0.2.0. The cluster knows that time itself, and then leaves the
     variable alone.
  3. It removes only what it has set. If the program crashes, its session removes that.

Leaders of release 0.2.0 replace whatever is there, and remove their own value when they have released the
lock already. So the next leader waits for that.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any, Final

from raftcoord.client.background import BACKOFF_MAX_S, RETRYABLE_ERRORS, BackgroundRetry
from raftcoord.client.handle import Handle
from raftcoord.client.holdings import Hold
from raftcoord.client.logs import get_logger
from raftcoord.objects.schedule.operations import Look
from raftcoord.objects.store.operations import Commit, Entry, Find, Holds, Is, find_entry
from raftcoord.objects.variable.operations import Delete, Set, Watch
from raftcoord.protocol.errors import CallTimeout, ClientClosed, Code, Conflict, RaftcoordError, SessionLost
from raftcoord.protocol.operation import Operation, ResultT
from raftcoord.protocol.values import pack_value

logger = get_logger(__name__)

SESSION_BOUND_TIMEOUT_S: Final = 86_400.0  # else it would not be known how a call has ended
_PREDECESSOR_GRACE_S: Final = 1.0  # with the value of the leader before this one


class Announcement:
    """What one leader says, from its election to its resignation.

    Args:
        value: packed.
        has_value: whether the user gave that value. Then it may take the variable over from a schedule, and
            another use of the variable is reported.
    """

    def __init__(self, election: Handle, hold: Hold, value: bytes, *, has_value: bool) -> None:
        self._election, self._hold, self._has_value = election, hold, has_value
        self._client, self._key = election._client, election._key
        self._set = Set(self._key, value, ephemeral=True)
        self._attempt: asyncio.Task[int] | None = None
        self._awaits_predecessor = True
        self._first_attempt_done = asyncio.Event()  # it is said, or something stands against that
        self._error: RaftcoordError | None = None
        self._task = hold.core.background.start(self._announce())

    def __repr__(self) -> str:
        return f"<Announcement of {self._election!r} fence={self._hold.fence} {self._attempt}>"

    @property
    def is_session_lost(self) -> bool:
        """Whether the session has ended, and with it the value."""
        return self._hold.session.lost

    async def wait_started(self) -> None:
        """Return once it is said, or once that has to wait.

        Raises:
            SessionLost: the lock is lost.
            RaftcoordError: it can never be said.
        """
        await self._first_attempt_done.wait()
        if self._error is not None:
            raise self._error
        if self.is_session_lost:
            raise SessionLost(f"the session has ended: {self._hold.session.loss_reason}")

    async def retract(self) -> None:
        """Say it no more."""
        self._task.cancel()
        try:
            revision = 0 if self._attempt is None else await self._attempt
            if revision:
                await self._call(Delete(self._key, revision))
        except RaftcoordError as error:  # with the session, the value is gone; others may have replaced it
            logger.info("election_not_retracted name=%r error=%r", self._election.name, error)

    async def _announce(self) -> None:
        refusals = BackgroundRetry(self._election._what, self._client.rng)
        replaced: int | None = None
        try:
            while True:
                # In a task of its own: after a resignation, too, it must be known how that has ended.
                self._attempt = self._hold.core.background.start(self._try_set(replaced))
                try:
                    if await asyncio.shield(self._attempt):
                        refusals.reset()
                        return
                    replaced = await self._wait_until_free(refusals)
                except ClientClosed:
                    raise
                except RETRYABLE_ERRORS as error:
                    self._first_attempt_done.set()
                    await asyncio.sleep(refusals.next_delay_s(error))
        except RaftcoordError as error:
            self._error = error
        finally:
            self._first_attempt_done.set()

    async def _try_set(self, replaced: int | None) -> int:
        """Set the variable, if it is unset or has this revision; return the new one, or 0."""
        operation = Commit([Holds(self._hold.fence), Is(self._key, replaced)], [self._set])
        code, payload = await self._request(operation)
        if code == Code.CONFLICT and payload[0]:
            return 0
        if code == Code.CONFLICT:
            self._election._raise_for_code(Code.NOT_HOLDER, None)
        if code:
            self._election._raise_for_code(code, payload[1] if type(payload) is list else payload)
        revision: int = payload[0]
        return revision

    async def _wait_until_free(self, refusals: BackgroundRetry) -> int | None:
        """Return once the variable may be set: the revision to replace, or None if it is unset."""
        entry = find_entry("variables", await self._call(Find([self._key])))
        if entry is None:
            return None
        if self._has_value and await self._is_schedule_marker(entry):
            return entry.revision
        change = Watch(self._key, entry.revision)
        if entry.holders and self._awaits_predecessor:  # the leader before this one is about to remove it
            self._awaits_predecessor = False
            with contextlib.suppress(CallTimeout):
                await self._call(change, _PREDECESSOR_GRACE_S)
            return None
        self._first_attempt_done.set()
        pause_s = BACKOFF_MAX_S
        if self._has_value:
            pause_s = refusals.next_delay_s(Conflict("the variable of this name has another use"))
        await self._call(change, None)
        await asyncio.sleep(pause_s)  # it may change all the time
        return None

    async def _is_schedule_marker(self, entry: Entry) -> bool:
        """Whether a variable has only the last time of a schedule that the cluster goes on with itself."""
        if entry.holders:
            return False
        code, schedule = await self._request(Look(self._key))
        if code or schedule is None:
            return False
        _, is_kept, last_ms, _, _, runners, _ = schedule
        return bool(is_kept or runners) and entry.value == pack_value(last_ms)

    async def _call(
        self, operation: Operation[ResultT], timeout_s: float | None = SESSION_BOUND_TIMEOUT_S
    ) -> ResultT:
        code, payload = await self._request(operation, timeout_s)
        if code:
            self._election._raise_for_code(code, payload)
        result: ResultT = payload
        return result

    async def _request(
        self, operation: Operation[Any], timeout_s: float | None = SESSION_BOUND_TIMEOUT_S
    ) -> tuple[int, Any]:
        return await self._client.request(operation, timeout_s, session=self._hold.session)
