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
    """A distributed read-write lock, held by any number of readers or by one writer.

    The lock is fair: calls are served in arrival order, and consecutive readers are admitted together, so
    neither readers nor writers starve. Several threads can share one handle.

    It is not reentrant. A thread that holds a read lock deadlocks if it asks for the write lock, or asks for
    another read lock while a writer is waiting.

    Args:
        name: a str, int, bytes or a tuple of these; None generates a random name.
        client: the client to use; defaults to the current client.
        on_lost: called with no arguments if the held lock is lost; it has its own thread.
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
        """Acquire a shared (read) lock. Otherwise the same as `Lock.acquire`."""
        return self._client.run(self._aio.acquire_read(blocking, timeout), self._acquired)

    def acquire_write(self, blocking: bool = True, timeout: Timeout = None) -> bool:
        """Acquire the exclusive (write) lock. Otherwise the same as `Lock.acquire`."""
        return self._client.run(self._aio.acquire_write(blocking, timeout), self._acquired)

    def release(self, timeout: Timeout = None) -> None:
        """Release this thread's most recent read or write lock. Raises the errors of `Lock.release`."""
        self._client.run(self._aio.release(timeout))

    def read(self, timeout: Timeout = None) -> SyncBlock[RWLock]:
        """Hold a read lock for an `with` block, or for each call of a decorated function.

        Args:
            timeout: how long to wait for the lock; None waits indefinitely.

        Raises:
            CallTimeout: the lock was not acquired in time, so the block did not run.
            LockLost: the lock was lost during the block. Raised when the block exits.
        """
        return SyncBlock(self, self._aio.read(timeout))

    def write(self, timeout: Timeout = None) -> SyncBlock[RWLock]:
        """Like `read`, but hold the write lock."""
        return SyncBlock(self, self._aio.write(timeout))

    def locked(self, timeout: Timeout = None) -> bool:
        """Return whether any client holds the lock, for reading or for writing."""
        return self._client.run(self._aio.locked(timeout))

    def status(self, timeout: Timeout = None) -> RWLockStatus:
        """Return the number of writers, readers and waiting calls."""
        return self._client.run(self._aio.status(timeout))


@public("raftcoord")
class Lock(SyncLeaseBlock):
    """A distributed mutual exclusion lock. It is fair: waiters are served in arrival order.

    The lock is held only as long as the client's session. If the client crashes, or is partitioned for longer
    than the session TTL, the next waiter gets the lock. A running client learns of the loss before that
    happens, through `on_lost` and `LockLost`. A paused process cannot, so send the fencing token (`fence`)
    with every write to the resource that the lock protects.

    The lock is not reentrant (see `RLock`). Handles with the same name exclude each other, even within one
    client.

    Args:
        name: a str, int, bytes or a tuple of these; None generates a random name.
        client: the client to use; defaults to the current client.
        on_lost: called with no arguments if the held lock is lost; it has its own thread.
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
        """Acquire the lock, and return whether it was acquired.

        Args:
            blocking: if False, do not wait for the lock.
            timeout: how long to wait; None waits indefinitely, and 0 does not wait.

        Raises:
            SessionLost: the session ended, and either the call is non-blocking or this thread lost another
                lock. In other cases the call keeps waiting in a new session.
            NoAnswer: the call is non-blocking, and no leader responded within the client's default timeout.
        """
        return self._client.run(self._aio.acquire(blocking, timeout), self._acquired)

    def release(self, timeout: Timeout = None) -> None:
        """Release the lock. The handle stops holding it immediately, even if the call times out.

        Raises:
            NotHolder: this thread does not hold the lock through this handle.
            LockLost: this thread lost the lock, and another client may have held it since.
            OutcomeUnknown: the call timed out. The client keeps retrying in the background.
        """
        self._client.run(self._aio.release(timeout))

    def locked(self, timeout: Timeout = None) -> bool:
        """Return whether any client holds the lock."""
        return self._client.run(self._aio.locked(timeout))

    def holder(self, timeout: Timeout = None) -> ClientInfo | None:
        """Return the client that holds the lock, or None if the lock is free."""
        return self._client.run(self._aio.holder(timeout))

    def waiters(self, timeout: Timeout = None) -> list[ClientInfo]:
        """Return the client of each waiting call, in the order in which they will be served."""
        return self._client.run(self._aio.waiters(timeout))


@public("raftcoord")
class MultiLock(SyncLeaseBlock):
    """Acquires several distributed locks atomically: all of them, or any `num_locks` of them.

    Requests cannot deadlock, and two requests for the same name are served in arrival order. A `Lock`, an
    `RWLock` and a `MultiLock` that share a name exclude each other.

    Args:
        names: up to 1000 lock names, each a str, int, bytes or a tuple of these. Duplicates are ignored.
        client: the client to use; defaults to the current client.
        on_lost: called with no arguments if held locks are lost; it has its own thread.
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
        """The lock names, without duplicates."""
        with on_behalf_of_this_thread():
            return self._aio.names

    @property
    def names_held(self) -> tuple[Name, ...]:
        """The names of the locks that this thread holds through this handle.

        Raises:
            NotHolder: this thread holds no locks through this handle.
            LockLost: this thread lost the locks.
        """
        with on_behalf_of_this_thread():
            return self._aio.names_held

    def acquire(self, blocking: bool = True, timeout: Timeout = None, num_locks: int | None = None) -> bool:
        """Acquire the locks, and return whether they were acquired. Raises the errors of `Lock.acquire`.

        Args:
            blocking: if False, do not wait for the locks.
            timeout: how long to wait; None waits indefinitely, and 0 does not wait.
            num_locks: how many of the locks to acquire; None for all. If more are free, those listed first in
                `names` are chosen.
        """
        return self._client.run(self._aio.acquire(blocking, timeout, num_locks), self._acquired)

    def release(self, timeout: Timeout = None) -> None:
        """Release the locks from this thread's latest `acquire`. Raises the errors of `Lock.release`."""
        self._client.run(self._aio.release(timeout))

    def locked(self) -> bool:
        """Return whether this handle holds the locks that it acquired. Does not contact the cluster."""
        with on_behalf_of_this_thread():
            return self._aio.locked()

    def holders(self, timeout: Timeout = None) -> dict[Name, ClientInfo]:
        """Return the holder of each lock by name. Free locks are omitted."""
        return self._client.run(self._aio.holders(timeout))


@public("raftcoord")
class Election(Lock):
    """Leader election: elects one client as the leader, and publishes its identity to the others.

    The leader holds the `Lock` with this name, and publishes its value in the `Variable` with this name,
    which any client can read and `watch`. When the leader's session ends, both are released and the next
    candidate takes over. A deposed leader may not have noticed yet, so send the fencing token (`fence`) with
    its writes.

    If the variable is used for something else, or the store is full, the leader is elected without being
    announced.

    Args:
        name: a str, int, bytes or a tuple of these; None generates a random name.
        value: what to publish while this client is the leader, such as its address; None for the client name.
        client: the client to use; defaults to the current client.
        on_lost: called with no arguments if leadership is lost; it has its own thread.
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
        """Campaign for leadership, and return whether this client was elected. Works like `Lock.acquire`.

        Also raises `UnsupportedVersion` if the cluster needs `raftcoord upgrade` first.
        """
        return self._client.run(self._aio.acquire(blocking, timeout), self._acquired)

    def resign(self, timeout: Timeout = None) -> None:
        """Step down, so that the next candidate takes over. Raises the same errors as `release`.

        It is safe to resign before the end of a `with` block.
        """
        self._client.run(self._aio.resign(timeout))

    def leader(self, timeout: Timeout = None) -> Any:
        """Return the current leader's value, or None if there is no leader or it is not yet announced.

        Returns the leader's client name if it has no value, or if the variable is used for something else.
        """
        return self._client.run(self._aio.leader(timeout))


@public("raftcoord")
class RLock(Lock):
    """A reentrant distributed lock. It is released when every `acquire` has had a matching `release`.

    It is the same lock as a `Lock` with this name, and only the outermost level contacts the cluster. It is
    reentrant for one thread using one handle. Other threads and other handles wait.

    If the lock is lost, every nesting level raises `LockLost`. So does a nested `acquire`, so that no block
    starts without the lock.

    Args:
        name: a str, int, bytes or a tuple of these; None generates a random name.
        client: the client to use; defaults to the current client.
        on_lost: called with no arguments if the held lock is lost; it has its own thread.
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
        """Like `Lock.acquire`, but if this thread already holds the lock, increase the nesting level.

        Also raises `LockLost` if this thread acquired the lock at an outer level and has since lost it.
        """
        return self._client.run(self._aio.acquire(blocking, timeout), self._acquired)

    def release(self, timeout: Timeout = None) -> None:
        """Decrease the nesting level, and release the lock at zero. Raises the errors of `Lock.release`."""
        self._client.run(self._aio.release(timeout))

    @property
    def fence(self) -> int:
        """The fencing token, which is the same at every nesting level. Raises the errors of `Lock.fence`."""
        with on_behalf_of_this_thread():
            return self._aio.fence
