"""Locks among all clients, for asyncio: `Lock`, `RLock`, `MultiLock` and `RWLock`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Any, ClassVar, Final, NamedTuple

from raftcoord.client.client import Client
from raftcoord.client.client_info import ClientInfo, client_infos
from raftcoord.client.deadline import Deadline
from raftcoord.client.handle import checked_count
from raftcoord.client.holdings import Hold
from raftcoord.client.lease_handle import Block, Guard, LeaseBlock, LeaseHandle, acquires
from raftcoord.client.ownership import Owner, current_owner, is_running, owned_by_caller
from raftcoord.client.session.grant_handoff import undo_unless_accepted
from raftcoord.client.timeouts import Timeout, check_blocking, parse_timeout
from raftcoord.objects.lock.operations import NAMES_MAX, Acquire, Release, Status, Waiters
from raftcoord.objects.store.operations import Entry, Find
from raftcoord.protocol.errors import AccessDenied, NotHolder
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name, pack_name


@public("raftcoord.aio")
class Lock(LeaseBlock):
    """A lock that one client at a time holds. Waiters are served in the order of their calls.

    The lock is held only while the client's session lives. If the client crashes, or is cut off for longer
    than the session's time to live, the next waiter gets the lock. Before that, the client learns of the loss
    (`on_lost`, `LockLost`).

    Not re-entrant (see `RLock`). Handles exclude each other, also if they belong to one client.

    Args:
        name: a str, int, bytes or tuple of these; None makes a random one.
        client: the client to use; None takes the current one.
        on_lost: called, without arguments, when the lock is lost while it is held; it must not block.
    """

    KIND: ClassVar[str] = "lock"

    @acquires
    async def acquire(self, blocking: bool = True, timeout: Timeout = None) -> bool:
        """Acquire the lock; return whether that succeeded.

        Args:
            blocking: False does not wait.
            timeout: None waits for ever, 0 does not wait.

        Raises:
            SessionLost: the client's session ended, and the call does not wait, or this task lost another
                lock. Otherwise the call goes on in the next session.
            NoAnswer: the call does not wait, and no leader answered within the client's timeout.
        """
        granted = await self._request_grant(Acquire([self._key]), blocking, timeout)
        if granted is None:
            return False
        self._holdings.forget_lost_before(self._remember(granted[0]))
        return True

    @owned_by_caller
    async def release(self, timeout: Timeout = None) -> None:
        """Release the lock. The handle does not hold it from the moment of the call, even if that times out.

        Raises:
            NotHolder: this task does not hold the lock through this handle.
            LockLost: this task lost the lock; another client may have held it since.
            OutcomeUnknown: the call timed out; the client repeats it in the background.
        """
        await self._release(None, timeout)

    async def locked(self, timeout: Timeout = None) -> bool:
        """Return whether any client holds the lock."""
        return await self._call(Status(self._key), timeout) is not None

    async def holder(self, timeout: Timeout = None) -> ClientInfo | None:
        """Return the client that holds the lock; None if it is free."""
        deadline = self._deadline(timeout)
        status = await self._call(Status(self._key), deadline.left_s())
        if status is None:
            return None
        _, [(session, _), *_], _ = status
        return (await clients_of(self._client, [self._key], [session], deadline))[0]

    async def waiters(self, timeout: Timeout = None) -> list[ClientInfo]:
        """Return the client of each call that waits for the lock, the next one first."""
        deadline = self._deadline(timeout)
        sessions = await self._call(Waiters(self._key), deadline.left_s())
        return await clients_of(self._client, [self._key], sessions, deadline)

    async def _release(self, hold: Hold | None, timeout: Timeout) -> None:
        await self._release_hold(hold, Release, timeout)

    @property
    def _hold(self) -> Hold | None:
        """The last grant that was not released, for checks that look at a handle from outside."""
        return next(reversed(tuple(self._holdings)), None)


_HOLDERS, _WAITERS = (Entry._fields.index(name) for name in ("holders", "waiters"))
_FIRST_VERSION: Final = 1


async def clients_of(
    client: Client, locks: Sequence[bytes], sessions: Sequence[int], deadline: Deadline
) -> list[ClientInfo]:
    """Return the client of each of these sessions, which hold these locks or wait for them.

    Of many that wait, only who may read everything gets all names.

    Raises:
        CallTimeout: the answer took too long.
    """
    names: dict[int, str] = {}
    can_list = False
    if sessions and (client.cluster_version or _FIRST_VERSION) >= Find.since:
        code, entries = await client.request(Find(list(locks)), deadline.left_s() or None)
        can_list = not code
        for entry in entries if can_list else ():
            names.update((*entry[_HOLDERS], *entry[_WAITERS]))
    unnamed = [session for session in dict.fromkeys(sessions) if session not in names]
    try:
        names.update(await client_infos(client, unnamed, deadline))
    except AccessDenied:
        if not can_list:
            raise  # else these sessions have just ended, or wait far behind
    return [ClientInfo(session, names.get(session, "")) for session in sessions]


@public("raftcoord.aio")
class RLock(Lock):
    """A lock that its holder may acquire again. It is free after as many calls of `release`.

    In the store it is the same lock as a `Lock` of this name; only the outermost level makes calls. It is
    re-entrant within one task, through one handle. Other tasks and other handles wait.

    When the lock is lost, each level raises `LockLost`. An inner acquire does so too, so that no block begins
    without the lock.

    Args:
        name: a str, int, bytes or tuple of these; None makes a random one.
        client: the client to use; None takes the current one.
        on_lost: called, without arguments, when the lock is lost while it is held; it must not block.
    """

    def __init__(
        self,
        name: Name | None = None,
        client: Client | None = None,
        *,
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        super().__init__(name, client, on_lost=on_lost)
        self._depth_by_hold: dict[Hold, int] = {}

    @acquires
    async def acquire(self, blocking: bool = True, timeout: Timeout = None) -> bool:
        """Acquire the lock, or go one level deeper if this task holds it; otherwise like `Lock.acquire`.

        Raises LockLost, too, if this task acquired the lock on an outer level and has lost it.
        """
        check_blocking(blocking, timeout)  # also on an inner level, which does not wait
        hold = self._holdings.newest_of(current_owner())
        if hold is None or hold.core.is_inherited:
            if not await super().acquire(blocking, timeout):
                return False
            hold = self._own_hold()
            self._depth_by_hold = {
                held: depth for held, depth in self._depth_by_hold.items() if held in self._holdings
            }
        elif not hold.is_alive():
            raise self._holdings.lost_error(hold)
        self._depth_by_hold[hold] = self._depth_by_hold.get(hold, 0) + 1
        undo_unless_accepted(lambda: self._decrement_depth(hold))
        return True

    @owned_by_caller
    async def release(self, timeout: Timeout = None) -> None:
        """Go one level up; on the outermost level, release the lock. Raises: as `Lock.release`."""
        await self._release(None, timeout)

    @property
    def fence(self) -> int:
        """The number of the grant, the same on all levels. Raises: as `Lock.fence`."""
        hold = self._own_hold()
        if not hold.is_alive():
            raise self._holdings.lost_error(hold)
        return hold.fence

    async def _release(self, hold: Hold | None, timeout: Timeout) -> None:
        self._release_timeout_s(timeout)  # which may raise
        hold = hold or self._hold_to_release()
        if hold not in self._depth_by_hold:
            raise self._not_held()
        if self._decrement_depth(hold) == 0:
            await super()._release(hold, timeout)
        elif not hold.is_alive():
            raise self._holdings.lost_error(hold)

    def _hold_count(self, owner: Owner) -> int:
        return sum(depth for hold, depth in tuple(self._depth_by_hold.items()) if hold.owner is owner)

    def _decrement_depth(self, hold: Hold) -> int:
        """Leave one level, and return how many are left."""
        depth = self._depth_by_hold.pop(hold, 1) - 1
        if depth:
            self._depth_by_hold[hold] = depth
        return depth

    def _hold_to_release(self) -> Hold:
        """Return that of this task, or the only one whose task has ended: a clean-up may be one itself."""
        orphaned = [hold for hold in self._holdings if not is_running(hold.owner)]
        if self._holdings.newest_of(current_owner()) is None and len(orphaned) == 1:
            return orphaned[0]
        return self._own_hold()

    def _own_hold(self) -> Hold:
        hold = self._holdings.newest_of(current_owner())
        if hold is None:
            raise self._not_held()
        return hold

    def _not_held(self) -> NotHolder:
        return NotHolder(f"{self._what} is not held by this task or thread")


@public("raftcoord.aio")
class MultiLock(LeaseBlock):
    """Locks that are acquired together: all of them, or any `num_locks` of them, or none.

    Requests cannot deadlock. Of two requests for the same name, the earlier one is served first.
    A `Lock`, an `RWLock` and a MultiLock of the same name exclude each other.

    Args:
        names: the locks, at most 1000; each a str, int, bytes or tuple of these. Duplicates count once.
        client: the client to use; None takes the current one.
        on_lost: called, without arguments, when locks are lost while they are held; it must not block.
    """

    KIND: ClassVar[str] = "multilock"

    def __init__(
        self,
        names: Iterable[Name],
        client: Client | None = None,
        *,
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        distinct = tuple(check_names(names).values())
        super().__init__(distinct, client, on_lost=on_lost)
        self._name_by_key = {self._client.key_of(name): name for name in distinct}

    def _key_of(self, name: Name, client: Client | None) -> bytes:
        return b""  # each of the names has its own

    def _options(self) -> dict[str, Any]:
        return {"names": self.names}

    @property
    def names(self) -> tuple[Name, ...]:
        """All the names, each once."""
        return tuple(self._name_by_key.values())

    @property
    def names_held(self) -> tuple[Name, ...]:
        """The names that this task holds through this handle.

        Raises:
            NotHolder: this task holds nothing through this handle.
            LockLost: this task lost the locks.
        """
        held: tuple[Name, ...] = self._holdings.current().detail
        return held

    @acquires
    async def acquire(
        self, blocking: bool = True, timeout: Timeout = None, num_locks: int | None = None
    ) -> bool:
        """Acquire the locks; return whether that succeeded.

        Args:
            blocking: False does not wait.
            timeout: None waits for ever, 0 does not wait.
            num_locks: how many of the locks are needed; None for all. If more are free, those that come first
                in `names` are acquired.

        Raises: as `Lock.acquire`.
        """
        count = check_num_locks(num_locks, len(self._name_by_key))
        granted = await self._request_grant(Acquire(list(self._name_by_key), count), blocking, timeout)
        if granted is None:
            return False
        fence, keys = granted
        self._remember(fence, tuple(self._name_by_key[key] for key in keys))
        return True

    @owned_by_caller
    async def release(self, timeout: Timeout = None) -> None:
        """Release all locks that this task got from its last `acquire`. Raises: as `Lock.release`."""
        await self._release(None, timeout)

    def locked(self) -> bool:
        """Return whether this handle holds its locks (or as many as it asked for). Makes no call."""
        return any(hold.is_alive() for hold in self._holdings)

    async def holders(self, timeout: Timeout = None) -> dict[Name, ClientInfo]:
        """Return the holder of each of the locks; free ones are left out."""
        deadline = self._deadline(timeout)
        left_s = deadline.left_s()
        statuses = await asyncio.gather(*(self._call(Status(key), left_s) for key in self._name_by_key))
        held = [
            (name, status[1][0][0])
            for name, status in zip(self.names, statuses, strict=True)
            if status is not None
        ]
        sessions = [session for _, session in held]
        infos = await clients_of(self._client, list(self._name_by_key), sessions, deadline)
        return {name: info for (name, _), info in zip(held, infos, strict=True)}

    async def _release(self, hold: Hold | None, timeout: Timeout) -> None:
        await self._release_hold(hold, Release, timeout)


def check_names(names: Iterable[Name]) -> dict[bytes, Name]:
    """Return distinct names by their keys, in order. Raises TypeError or ValueError."""
    if isinstance(names, str | bytes | int):
        raise TypeError(f"names must be a list of names, not a single name: MultiLock([{names!r:.50}])")
    name_by_key = {pack_name(name): name for name in names}
    if not 1 <= len(name_by_key) <= NAMES_MAX:
        raise ValueError(f"a multilock has between 1 and {NAMES_MAX} names, not {len(name_by_key)}")
    return name_by_key


def check_num_locks(num_locks: int | None, names_count: int) -> int:
    """Return how many locks an acquire asks for. Raises TypeError or ValueError."""
    return names_count if num_locks is None else checked_count(num_locks, names_count, "num_locks")


@public("raftcoord")
class RWLockStatus(NamedTuple):
    """How many clients hold and wait for an RWLock. At most one of the first two numbers is not 0."""

    writers: int
    readers: int
    waiting: int


@public("raftcoord.aio")
class RWLock(LeaseHandle):
    """A lock that any number of readers hold together, or one writer alone.

    It is fair: calls are served in their order, and readers that follow each other are served together. So
    neither readers nor writers starve. Many tasks may use one handle at a time.

    Not re-entrant: if a task that reads asks to write, it deadlocks. The same happens if it asks to read
    again while a writer waits.

    Args:
        name: a str, int, bytes or tuple of these; None makes a random one.
        client: the client to use; None takes the current one.
        on_lost: called, without arguments, when the lock is lost while it is held; it must not block.
    """

    KIND: ClassVar[str] = "rwlock"

    @acquires
    async def acquire_read(self, blocking: bool = True, timeout: Timeout = None) -> bool:
        """Acquire the lock together with other readers; otherwise like `Lock.acquire`."""
        return await self._acquire(True, blocking, timeout) is not None

    @acquires
    async def acquire_write(self, blocking: bool = True, timeout: Timeout = None) -> bool:
        """Acquire the lock alone; otherwise like `Lock.acquire`."""
        return await self._acquire(False, blocking, timeout) is not None

    @owned_by_caller
    async def release(self, timeout: Timeout = None) -> None:
        """Release what this task acquired last, for reading or writing. Raises: as `Lock.release`."""
        await self._release(None, timeout)

    def read(self, timeout: Timeout = None) -> Block[RWLock]:
        """Hold the lock for reading: in `async with`, or in each call of a function that this decorates.

        Args:
            timeout: how long to wait for the lock.

        Raises:
            CallTimeout: the lock was not acquired in time, and the block does not begin.
            LockLost: the lock was lost in the block. Raised at its end.
        """
        parse_timeout(timeout)  # an invalid one raises here, and not where a block begins
        return Block(self, lambda: self._enter(True, timeout))

    def write(self, timeout: Timeout = None) -> Block[RWLock]:
        """Hold the lock for writing; otherwise like `read`."""
        parse_timeout(timeout)
        return Block(self, lambda: self._enter(False, timeout))

    def guard_read(self, timeout: Timeout = None) -> Guard[RWLock]:
        """Like `read`, for a block that must stop as soon as the lock is lost.

        When the lock is lost, the task inside the block is cancelled, and the block raises `LockLost`.
        """
        return Guard(self, lambda: self._enter(True, timeout))

    def guard_write(self, timeout: Timeout = None) -> Guard[RWLock]:
        """Like `write`, for a block that must stop as soon as the lock is lost; see `guard_read`."""
        return Guard(self, lambda: self._enter(False, timeout))

    async def locked(self, timeout: Timeout = None) -> bool:
        """Return whether any client holds the lock, for reading or for writing."""
        status = await self.status(timeout)
        return status.writers + status.readers > 0

    async def status(self, timeout: Timeout = None) -> RWLockStatus:
        """Return how many calls hold the lock, and how many wait for it."""
        status = await self._call(Status(self._key), timeout)
        if status is None:
            return RWLockStatus(0, 0, 0)
        shared, holders, waiting = status
        return RWLockStatus(0, len(holders), waiting) if shared else RWLockStatus(1, 0, waiting)

    async def _enter(self, shared: bool, timeout: Timeout) -> Hold:
        hold = await self._acquire(shared, True, timeout)
        if hold is None:
            raise self._timeout_error("was not acquired", timeout)
        return hold

    async def _acquire(self, shared: bool, blocking: bool, timeout: Timeout) -> Hold | None:
        granted = await self._request_grant(Acquire([self._key], shared=shared), blocking, timeout)
        return None if granted is None else self._remember(granted[0])

    async def _release(self, hold: Hold | None, timeout: Timeout) -> None:
        await self._release_hold(hold, Release, timeout)
