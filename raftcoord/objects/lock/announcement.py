"""Publishes an elected leader's value in the variable that has the election's name.

The variable may be used for something else, or the store may be full. The leader stays elected regardless,
and publishes its value as soon as it can.

Invariants:
  1. Only the lock holder sets the variable: one transaction checks the lock and writes the value.
  2. It never overwrites another client's value. The one exception is the schedule marker: the last run time
     of a schedule with this name, in stores that release 0.2.0 has used. The cluster tracks that time
     separately, and then leaves the variable alone.
  3. It deletes only its own value. If the process crashes, session expiry deletes the value.

If the variable still belongs to another session, a new leader first waits briefly for its deletion.
"""

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from typing import Any, Final

from raftcoord.client.background import BACKOFF_MAX_S, RETRYABLE_ERRORS, BackgroundRetry, restarts
from raftcoord.client.grants.hold import Hold
from raftcoord.client.handle import Handle
from raftcoord.client.lease_handle import SESSION_BOUND_TIMEOUT_S
from raftcoord.client.process.logs import get_logger
from raftcoord.objects.schedule.operations import Look
from raftcoord.objects.store.operations import Commit, Entry, Find, Holds, Is, find_entry
from raftcoord.objects.variable.cleanup import delete_in_background, is_worth_retrying
from raftcoord.objects.variable.operations import Delete, Set, Watch
from raftcoord.protocol.errors import CallTimeout, ClientClosed, Code, Conflict, RaftcoordError, SessionLost
from raftcoord.protocol.operation import Operation, ResultT
from raftcoord.protocol.values import pack_value

logger = get_logger(__name__)

PREDECESSOR_GRACE_S: Final = 1.0  # how long to wait for the previous leader to delete its value


def leader_value(
    entries: Sequence[Sequence[Any]], own: Mapping[int, Announcement] = frozendict()
) -> bytes | None:
    """Return the packed result of `Election.leader`, given the `Find` response for the election's name.

    Args:
        own: the caller's announcements, by fencing token. A leader knows its value even if it is unpublished.

    Raises:
        Conflict: the variable is used for something else, so the leader's value is unknown.
    """
    lock, announced = (find_entry(kind, entries) for kind in ("locks", "variables"))
    if lock is None or announced is None or not lock.holders:
        return None
    leader, name = lock.holders[0]
    if not announced.holders:
        if lock.revision in own:
            return own[lock.revision].value
        raise Conflict(
            "the leader cannot publish its value, because the variable with the election's name is used for "
            "something else: rename one of them, or ask for the lock's holder"
        )
    if announced.holders[0][0] != leader:
        return None
    return pack_value(name) if announced.value == pack_value(None) else announced.value


class Announcement:
    """One leader's published value, from election to resignation.

    Args:
        value: the packed value.
        has_value: whether the user supplied the value. Only then may it replace a schedule marker, and only
            then is a conflicting use of the variable reported.
    """

    def __init__(self, election: Handle, hold: Hold, value: bytes, *, has_value: bool) -> None:
        self._election = election
        self._hold = hold
        self._has_value = has_value
        self._client, self._key = election._client, election._key
        self.value = value
        self._set = Set(self._key, value, ephemeral=True)
        self._attempt: asyncio.Task[int] | None = None
        self._awaits_predecessor = True
        self._first_attempt_done = asyncio.Event()  # the value is published, or publishing is blocked
        self._error: RaftcoordError | None = None
        self._task = hold.core.background.start(self._announce())

    def __repr__(self) -> str:
        return f"<Announcement of {self._election!r} fence={self._hold.fence} {self._attempt}>"

    @property
    def is_session_lost(self) -> bool:
        """Whether the session has ended, which deletes the value."""
        return self._hold.session.lost

    async def wait_started(self) -> None:
        """Wait until the value is published, or publishing has been deferred.

        Raises:
            SessionLost: the lock is lost.
            RaftcoordError: publishing failed permanently.
        """
        await self._first_attempt_done.wait()
        if self._error is not None:
            raise self._error
        if self.is_session_lost:
            raise SessionLost(f"the session has ended: {self._hold.session.loss_reason}")

    async def retract(self) -> None:
        """Stop publishing, and delete the value if it was published."""
        self._task.cancel()
        revision = 0
        try:
            if self._attempt is not None and (revision := await self._attempt):
                await self._call(Delete(self._key, revision))
        except RaftcoordError as error:
            if revision and is_worth_retrying(error):  # the value would block the next leader's announcement
                delete_in_background(self._election, revision)
            else:  # the value ended with the session, or was overwritten
                logger.info("election_not_retracted name=%r error=%r", self._election.name, error)

    @restarts
    async def _announce(self) -> None:
        refusals = BackgroundRetry(self._election._what, self._client.rng)
        replaced: int | None = None
        try:
            while True:
                # A separate task survives cancellation, so that `retract` can still learn the outcome.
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
                    await asyncio.tasks.sleep(refusals.next_delay_s(error))
        except RaftcoordError as error:
            self._error = error
        finally:
            self._first_attempt_done.set()

    async def _try_set(self, replaced: int | None) -> int:
        """Set the variable if it is at revision `replaced` (None: unset). Return the new revision, or 0."""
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
        """Wait until another attempt is worthwhile. Return the revision to replace, or None for unset."""
        entry = find_entry("variables", await self._call(Find([self._key])))
        if entry is None:
            return None
        if self._is_own(entry) or (self._has_value and await self._is_schedule_marker(entry)):
            return entry.revision
        change = Watch(self._key, entry.revision)
        if entry.holders and self._awaits_predecessor:  # the previous leader is about to delete it
            self._awaits_predecessor = False
            with contextlib.suppress(CallTimeout):
                await self._call(change, PREDECESSOR_GRACE_S)
            return None
        self._first_attempt_done.set()
        pause_s = BACKOFF_MAX_S
        if self._has_value:
            pause_s = refusals.next_delay_s(
                Conflict("the variable with this name is used for something else")
            )
        await self._call(change, None)
        await asyncio.tasks.sleep(pause_s)  # avoid spinning on a variable that changes constantly
        return None

    def _is_own(self, entry: Entry) -> bool:
        """Whether this session has published the same value, as it has if `_announce` restarted too late."""
        return self._hold.session.id in dict(entry.holders) and entry.value == self.value

    async def _is_schedule_marker(self, entry: Entry) -> bool:
        """Whether the variable holds only the last run time of a schedule that the cluster tracks itself."""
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
