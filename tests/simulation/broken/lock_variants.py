"""Planted bugs in the lock table that `Lock`, `RLock`, `RWLock` and `MultiLock` share."""

import heapq
from collections.abc import Iterator
from typing import Any

import msgspec

from raftcoord.machine.outcome import OK, Result
from raftcoord.objects.lock import handle
from raftcoord.objects.lock.operations import Acquire, Release
from raftcoord.objects.lock.read_blocks import Share
from raftcoord.objects.lock.state import Lock, Locks
from tests.simulation.broken.registry import patched, variant

# Nested reads.


@variant
def nested_read_waits_for_writer() -> Iterator[None]:
    """A nested read block waits behind a writer, which waits for the outer block."""
    with patched(handle, find_lender=lambda lock: None):
        yield


@variant
def shared_grant_released_by_first_block() -> Iterator[None]:
    """The first read block to end releases a shared grant, and a writer runs beside the other blocks."""
    with patched(Share, leave=lambda share: True):
        yield


# Immediate grants.


@variant
def reader_beside_writer() -> Iterator[None]:
    """A reader is admitted while a Lock, a writer or a MultiLock holds the name."""
    is_free_for = Lock.is_free_for

    def broken(lock: Lock, shared: bool) -> bool:
        return shared or is_free_for(lock, shared)

    with patched(Lock, is_free_for=broken):
        yield


@variant
def readers_overtake_writers() -> Iterator[None]:
    """While other readers hold the lock, a new reader overtakes a waiting exclusive request."""
    acquire = Locks._acquire

    def broken(self: Any, session: Any, sequence: int, operation: Acquire) -> Result:
        lock = self.table.get(operation.names[0])
        if operation.shared and lock is not None and lock.holders and lock.is_free_for(True):
            return OK, self._grant(session, operation.names, True)
        return acquire(self, session, sequence, operation)

    with patched(Locks, _acquire=broken):
        yield


@variant
def multilock_ignores_readers() -> Iterator[None]:
    """A MultiLock is granted names that readers hold."""
    acquire = Locks._acquire

    def broken(self: Any, session: Any, sequence: int, operation: Acquire) -> Result:
        locks = [self.table[name] for name in operation.names if name in self.table]
        are_read = all(lock.is_free_for(True) and not lock.wait_queue for lock in locks)
        if len(operation.names) > 1 and are_read:
            return OK, self._grant(session, operation.names[: operation.count], False)
        return acquire(self, session, sequence, operation)

    with patched(Locks, _acquire=broken):
        yield


@variant
def multilock_granted_in_part() -> Iterator[None]:
    """A non-blocking MultiLock is granted its free names instead of all or none."""
    acquire = Locks._acquire

    def broken(self: Any, session: Any, sequence: int, operation: Acquire) -> Result:
        free = sum(name not in self.table for name in operation.names)
        if not operation.wait and 0 < free < operation.count:
            operation = msgspec.structs.replace(operation, count=free)
        return acquire(self, session, sequence, operation)

    with patched(Locks, _acquire=broken):
        yield


@variant
def fencing_tokens_repeat() -> Iterator[None]:
    """The next fencing token is derived from the locks currently held, so tokens repeat."""
    grant = Locks._grant

    def broken(self: Any, session: Any, names: list[bytes], shared: bool) -> list[Any]:
        number, self.context.number = self.context.number, max(self._grants, default=0)
        try:
            return grant(self, session, names, shared)
        finally:
            self.context.number = number

    with patched(Locks, _grant=broken):
        yield


# Handoff to waiters.


@variant
def lock_released_twice() -> Iterator[None]:
    """A release hands the lock to the next two waiters at once."""
    release = Locks._release

    def broken(self: Any, session: Any, sequence: int, operation: Release) -> Result:
        names = self._grants[operation.fence].names if operation.fence in self._grants else []
        result = release(self, session, sequence, operation)
        for name in names if result[0] == OK else []:
            lock = self.table.get(name)
            if lock is not None:
                lock.holders.clear()
                self._offer(name, lock)
        self.serve(b"")
        return result

    with patched(Locks, _release=broken):
        yield


@variant
def released_lock_not_offered() -> Iterator[None]:
    """A released lock is not offered to the next waiter."""
    free, offer = Locks._free, Locks._offer

    def offer_to_nobody(self: Any, name: bytes, lock: Lock) -> None:
        if not lock.wait_queue:
            offer(self, name, lock)

    def broken(self: Any, fence: int) -> None:
        with patched(Locks, _offer=offer_to_nobody):
            free(self, fence)

    with patched(Locks, _free=broken):
        yield


@variant
def multilock_freed_in_part() -> Iterator[None]:
    """Releasing locks that were granted together frees only the first."""
    free = Locks._free

    def broken(self: Any, fence: int) -> None:
        grant = self._grants[fence]
        grant.names = grant.names[:1]
        free(self, fence)

    with patched(Locks, _free=broken):
        yield


@variant
def ended_session_keeps_locks() -> Iterator[None]:
    """A session's locks stay held after it ends."""
    with patched(Locks, release=lambda self, sessions, holds: ()):
        yield


@variant
def youngest_waiter_gets_lock() -> Iterator[None]:
    """A lock is offered to the most recent waiter."""
    offer = Locks._offer

    def broken(self: Any, name: bytes, lock: Lock) -> None:
        if lock.wait_queue and lock.offered_to is None:
            lock.wait_queue.move_to_end(next(reversed(lock.wait_queue)), last=False)
        offer(self, name, lock)

    with patched(Locks, _offer=broken):
        yield


@variant
def ended_request_blocks_later_waiters() -> Iterator[None]:
    """If the first ready request has ended in the meantime, the requests behind it are not served."""
    serve = Locks.serve

    def broken(self: Any, name: bytes) -> None:
        if self._ready and (self._ready[0][1].session, self._ready[0][1].sequence) not in self._requests:
            heapq.heappop(self._ready)
        else:
            serve(self, name)

    with patched(Locks, serve=broken):
        yield
