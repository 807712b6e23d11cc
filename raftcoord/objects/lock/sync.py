# `make generate` writes this file from the `*handle.py` next to it. Edit those, and run it again.
"""The synchronous objects of this folder; `raftcoord.sync.handle` says what they have in common."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from raftcoord.client.client_info import ClientInfo
from raftcoord.client.ownership import on_behalf_of_this_thread
from raftcoord.client.timeouts import Timeout
from raftcoord.objects.lock import election_handle, handle
from raftcoord.objects.lock.handle import RWLockStatus
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name
from raftcoord.sync.client import Client
from raftcoord.sync.handle import SyncHandle, given_or_current, on_callback_thread
from raftcoord.sync.lease_handle import SyncBlock, SyncLeaseBlock, SyncLeaseHandle


@public("raftcoord")
class RWLock(SyncLeaseHandle):
    """A lock that any number of readers hold together, or one writer alone.

    It is fair: calls are served in their order, and readers that follow each other are served together. So
    neither readers nor writers starve. Many threads may use one handle at a time.

    Not re-entrant: if a thread that reads asks to write, it deadlocks. The same happens if it asks to read
    again while a writer waits.

    Args:
        name: a str, int, bytes or tuple of these; None makes a random one.
        client: the client to use; None takes the current one.
        on_lost: called, without arguments, when the lock is lost while it is held; it has its own thread.
    """

    _aio: handle.RWLock

    def __init__(
        self,
        name: Name | None = None,
        client: Client | None = None,
        *,
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        client = given_or_current(client)
        aio = handle.RWLock(name, client.aio, on_lost=on_callback_thread(on_lost))
        SyncHandle.__init__(self, client, aio)

    def acquire_read(self, blocking: bool = True, timeout: Timeout = None) -> bool:
        """Acquire the lock together with other readers; otherwise like `Lock.acquire`."""
        return self._client.run(self._aio.acquire_read(blocking, timeout), self._acquired)

    def acquire_write(self, blocking: bool = True, timeout: Timeout = None) -> bool:
        """Acquire the lock alone; otherwise like `Lock.acquire`."""
        return self._client.run(self._aio.acquire_write(blocking, timeout), self._acquired)

    def release(self, timeout: Timeout = None) -> None:
        """Release what this thread acquired last, for reading or writing. Raises: as `Lock.release`."""
        self._client.run(self._aio.release(timeout))

    def read(self, timeout: Timeout = None) -> SyncBlock[RWLock]:
        """Hold the lock for reading: in `with`, or in each call of a function that this decorates.

        Args:
            timeout: how long to wait for the lock.

        Raises:
            CallTimeout: the lock was not acquired in time, and the block does not begin.
            LockLost: the lock was lost in the block. Raised at its end.
        """
        return SyncBlock(self, self._aio.read(timeout))

    def write(self, timeout: Timeout = None) -> SyncBlock[RWLock]:
        """Hold the lock for writing; otherwise like `read`."""
        return SyncBlock(self, self._aio.write(timeout))

    def locked(self, timeout: Timeout = None) -> bool:
        """Return whether any client holds the lock, for reading or for writing."""
        return self._client.run(self._aio.locked(timeout))

    def status(self, timeout: Timeout = None) -> RWLockStatus:
        """Return how many calls hold the lock, and how many wait for it."""
        return self._client.run(self._aio.status(timeout))


@public("raftcoord")
class Lock(SyncLeaseBlock):
    """A lock that one client at a time holds. Waiters are served in the order of their calls.

    The lock is held only while the client's session lives. If the client crashes, or is cut off for longer
    than the session's time to live, the next waiter gets the lock. Before that, the client learns of the loss
    (`on_lost`, `LockLost`).

    Not re-entrant (see `RLock`). Handles exclude each other, also if they belong to one client.

    Args:
        name: a str, int, bytes or tuple of these; None makes a random one.
        client: the client to use; None takes the current one.
        on_lost: called, without arguments, when the lock is lost while it is held; it has its own thread.
    """

    _aio: handle.Lock

    def __init__(
        self,
        name: Name | None = None,
        client: Client | None = None,
        *,
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        client = given_or_current(client)
        aio = handle.Lock(name, client.aio, on_lost=on_callback_thread(on_lost))
        SyncHandle.__init__(self, client, aio)

    def acquire(self, blocking: bool = True, timeout: Timeout = None) -> bool:
        """Acquire the lock; return whether that succeeded.

        Args:
            blocking: False does not wait.
            timeout: None waits for ever, 0 does not wait.

        Raises:
            SessionLost: the client's session ended, and the call does not wait, or this thread lost another
                lock. Otherwise the call goes on in the next session.
            NoAnswer: the call does not wait, and no leader answered within the client's timeout.
        """
        return self._client.run(self._aio.acquire(blocking, timeout), self._acquired)

    def release(self, timeout: Timeout = None) -> None:
        """Release the lock. The handle does not hold it from the moment of the call, even if that times out.

        Raises:
            NotHolder: this thread does not hold the lock through this handle.
            LockLost: this thread lost the lock; another client may have held it since.
            OutcomeUnknown: the call timed out; the client repeats it in the background.
        """
        self._client.run(self._aio.release(timeout))

    def locked(self, timeout: Timeout = None) -> bool:
        """Return whether any client holds the lock."""
        return self._client.run(self._aio.locked(timeout))

    def holder(self, timeout: Timeout = None) -> ClientInfo | None:
        """Return the client that holds the lock; None if it is free."""
        return self._client.run(self._aio.holder(timeout))

    def waiters(self, timeout: Timeout = None) -> list[ClientInfo]:
        """Return the client of each call that waits for the lock, the next one first."""
        return self._client.run(self._aio.waiters(timeout))


@public("raftcoord")
class MultiLock(SyncLeaseBlock):
    """Locks that are acquired together: all of them, or any `num_locks` of them, or none.

    Requests cannot deadlock. Of two requests for the same name, the earlier one is served first.
    A `Lock`, an `RWLock` and a MultiLock of the same name exclude each other.

    Args:
        names: the locks, at most 1000; each a str, int, bytes or tuple of these. Duplicates count once.
        client: the client to use; None takes the current one.
        on_lost: called, without arguments, when locks are lost while they are held; it has its own thread.
    """

    _aio: handle.MultiLock

    def __init__(
        self,
        names: Iterable[Name],
        client: Client | None = None,
        *,
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        client = given_or_current(client)
        aio = handle.MultiLock(names, client.aio, on_lost=on_callback_thread(on_lost))
        SyncHandle.__init__(self, client, aio)

    @property
    def names(self) -> tuple[Name, ...]:
        """All the names, each once."""
        with on_behalf_of_this_thread():
            return self._aio.names

    @property
    def names_held(self) -> tuple[Name, ...]:
        """The names that this thread holds through this handle.

        Raises:
            NotHolder: this thread holds nothing through this handle.
            LockLost: this thread lost the locks.
        """
        with on_behalf_of_this_thread():
            return self._aio.names_held

    def acquire(self, blocking: bool = True, timeout: Timeout = None, num_locks: int | None = None) -> bool:
        """Acquire the locks; return whether that succeeded.

        Args:
            blocking: False does not wait.
            timeout: None waits for ever, 0 does not wait.
            num_locks: how many of the locks are needed; None for all. If more are free, those that come first
                in `names` are acquired.

        Raises: as `Lock.acquire`.
        """
        return self._client.run(self._aio.acquire(blocking, timeout, num_locks), self._acquired)

    def release(self, timeout: Timeout = None) -> None:
        """Release all locks that this thread got from its last `acquire`. Raises: as `Lock.release`."""
        self._client.run(self._aio.release(timeout))

    def locked(self) -> bool:
        """Return whether this handle holds its locks (or as many as it asked for). Makes no call."""
        with on_behalf_of_this_thread():
            return self._aio.locked()

    def holders(self, timeout: Timeout = None) -> dict[Name, ClientInfo]:
        """Return the holder of each of the locks; free ones are left out."""
        return self._client.run(self._aio.holders(timeout))


@public("raftcoord")
class Election(Lock):
    """Elects one client as the leader, and tells all others who it is.

    The leader holds the `Lock` of this name. Its value is in the `Variable` of the same name, where everybody
    can read and `watch` it. Both end with the leader's session. Then the next candidate leads.

    If the variable has another use, or the store is full, the leader leads without being announced there.

    Args:
        name: a str, int, bytes or tuple of these; None makes a random one.
        value: what the others learn of this client if it leads, such as its address; None for its name.
        client: the client to use; None takes the current one.
        on_lost: called, without arguments, when the leadership is lost; it has its own thread.
    """

    _aio: election_handle.Election

    def __init__(
        self,
        name: Name | None = None,
        value: Any = None,
        client: Client | None = None,
        *,
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        client = given_or_current(client)
        aio = election_handle.Election(name, value, client.aio, on_lost=on_callback_thread(on_lost))
        SyncHandle.__init__(self, client, aio)

    def acquire(self, blocking: bool = True, timeout: Timeout = None) -> bool:
        """Become the leader; return whether that succeeded. Otherwise like `Lock.acquire`.

        Raises UnsupportedVersion, too, if the cluster needs `raftcoord upgrade` first.
        """
        return self._client.run(self._aio.acquire(blocking, timeout), self._acquired)

    def resign(self, timeout: Timeout = None) -> None:
        """Lead no more: the next candidate leads. A block may resign before its end. Raises: as `release`."""
        self._client.run(self._aio.resign(timeout))

    def leader(self, timeout: Timeout = None) -> Any:
        """Return the value of the present leader; None if there is none, or if it has not said that yet.

        If it has no value, or if the variable of this name has another use, it is the name of its client.
        """
        return self._client.run(self._aio.leader(timeout))


@public("raftcoord")
class RLock(Lock):
    """A lock that its holder may acquire again. It is free after as many calls of `release`.

    In the store it is the same lock as a `Lock` of this name; only the outermost level makes calls. It is
    re-entrant within one thread, through one handle. Other threads and other handles wait.

    When the lock is lost, each level raises `LockLost`. An inner acquire does so too, so that no block begins
    without the lock.

    Args:
        name: a str, int, bytes or tuple of these; None makes a random one.
        client: the client to use; None takes the current one.
        on_lost: called, without arguments, when the lock is lost while it is held; it has its own thread.
    """

    _aio: handle.RLock

    def __init__(
        self,
        name: Name | None = None,
        client: Client | None = None,
        *,
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        client = given_or_current(client)
        aio = handle.RLock(name, client.aio, on_lost=on_callback_thread(on_lost))
        SyncHandle.__init__(self, client, aio)

    def acquire(self, blocking: bool = True, timeout: Timeout = None) -> bool:
        """Acquire the lock, or go one level deeper if this thread holds it; otherwise like `Lock.acquire`.

        Raises LockLost, too, if this thread acquired the lock on an outer level and has lost it.
        """
        return self._client.run(self._aio.acquire(blocking, timeout), self._acquired)

    def release(self, timeout: Timeout = None) -> None:
        """Go one level up; on the outermost level, release the lock. Raises: as `Lock.release`."""
        self._client.run(self._aio.release(timeout))

    @property
    def fence(self) -> int:
        """The number of the grant, the same on all levels. Raises: as `Lock.fence`."""
        with on_behalf_of_this_thread():
            return self._aio.fence
