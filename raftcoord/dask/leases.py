"""Dask's Lock, MultiLock and Semaphore, and what they have in common: acquire, release, and `with`."""

from __future__ import annotations

import asyncio
import functools
import uuid
from collections.abc import Callable, Coroutine, Generator, Iterable, Sequence
from typing import Any, ClassVar, TypeVar

from distributed import Client

from raftcoord import aio
from raftcoord.client.lease_handle import LeaseBlock
from raftcoord.client.ownership import owned_by_block_opener, owned_by_caller
from raftcoord.client.timeouts import Timeout, check_blocking
from raftcoord.dask import bridge
from raftcoord.dask.handle import DaskHandle
from raftcoord.dask.names import TAG, seconds, store_name
from raftcoord.objects.lock.handle import check_num_locks
from raftcoord.objects.semaphore.handle import InconsistentMaxLeases, check_max_leases
from raftcoord.protocol.errors import CallTimeout, LockLost, NotConnected, NotHolder, OutcomeUnknown
from raftcoord.protocol.public import public
from raftcoord.sync.blocks import ends_block
from raftcoord.sync.client import Client as StoreClient
from raftcoord.sync.lease_handle import make_held_check

_H = TypeVar("_H", bound=LeaseBlock)
_B = TypeVar("_B", bound="DaskLease[Any]")


@public("raftcoord.dask")
class NotAcquired(NotHolder, ValueError):
    """This handle does not hold it. Dask raises a RuntimeError or a ValueError for that."""


class DaskLease(DaskHandle[_H]):
    """An object that is acquired and released, by calls or by `with` and `async with`."""

    @functools.cached_property
    def id(self) -> str:
        """A text that is unique for each handle."""
        return uuid.uuid4().hex

    def _acquire(self, timeout_s: float | None, **options: Any) -> Any:
        """Run `acquire` with these options on the loop thread; return False if that times out.

        If the call has no time to wait, or no limit, it raises if no replica can be reached. Otherwise a
        program that called `acquire()` would go on without the lock.
        """
        acquire = functools.partial(self._object.acquire, **options)
        attempt = bridge.with_deadline(timeout_s, repr(self), lambda left_s: acquire(timeout=left_s))
        if self._asynchronous:
            return self._acquire_async(attempt, timeout_s)
        try:
            return bridge.call(
                bridge.retry_on_session_loss(attempt), bool
            )  # an interrupt after it would keep the grant
        except (CallTimeout, NotConnected):
            if not timeout_s:
                raise
            return False

    @owned_by_caller
    async def _acquire_async(
        self, attempt: Callable[[], Coroutine[Any, Any, bool]], timeout_s: float | None
    ) -> bool:
        try:
            return bool(
                await bridge.call_undoable(
                    lambda: bridge.retry_on_session_loss(attempt), self._release_on_loop
                )
            )
        except (CallTimeout, NotConnected):
            if not timeout_s:
                raise
            return False

    def _release(self) -> Any:
        self._check_held("Released too often")
        return self._run(self._release_on_loop())

    def _check_held(self, what: str) -> None:
        """Raise NotAcquired, at once also on an event loop, if this handle holds nothing."""
        if self._store is None or not tuple(self._object._holdings):
            raise NotAcquired(f"{what}: {self!r} holds nothing")

    async def _release_on_loop(self) -> bool:
        """Release on the loop thread."""
        try:
            await self._object._release(None, None)
        except LockLost:
            raise
        except NotHolder as error:
            raise NotAcquired(*error.args) from None
        return True

    def __enter__(self: _B) -> _B:
        self._reject_sync_with()
        bridge.call(bridge.retry_on_session_loss(self._object.acquire))
        return self

    def _entered(self) -> _H:
        return self._object

    def _still_holds(self) -> Callable[[], bool]:
        return make_held_check(self._object)

    @ends_block
    def __exit__(self, *error: Any) -> None:
        bridge.call(self._object.__aexit__(*error))

    async def __aenter__(self: _B) -> _B:
        acquire = self._object.acquire
        await bridge.call_undoable(lambda: bridge.retry_on_session_loss(acquire), self._release_on_loop)
        return self

    @owned_by_block_opener
    async def __aexit__(self, *error: Any) -> None:
        await bridge.call_async(self._object.__aexit__(*error))


def blocking_seconds(blocking: bool, timeout: Timeout) -> float | None:
    """Return the timeout of an `acquire(blocking, timeout)`. Raises: as `check_blocking`."""
    timeout_s = seconds(timeout)
    check_blocking(blocking, timeout_s)
    return timeout_s if blocking else 0.0


@public("raftcoord.dask")
class Lock(DaskLease[aio.Lock]):
    """A lock that one handle at a time holds. Waiting calls are served in their order.

    It is held only while the session of its process lives. If the process crashes, the lock is free after the
    session's time to live. If only the connection is lost, the handle raises `LockLost` before that.

    Args:
        name: None makes a random one.
        scheduler_rpc: a Dask client, which older releases of Dask expect here, or None.
        loop: ignored; Dask has it.
        client: a Dask client; None takes that of the task or process.
        address: of the replicas; None takes it from the plugin or from Dask's configuration.
    """

    KIND: ClassVar[str] = "lock"

    def __init__(
        self,
        name: Any = None,
        scheduler_rpc: Any = None,
        loop: Any = None,
        *,
        client: Client | None = None,
        address: str | Iterable[str] | None = None,
    ) -> None:
        if client is None and isinstance(scheduler_rpc, Client):
            client = scheduler_rpc
        super().__init__(name, client, address)

    def _make(self, client: StoreClient) -> aio.Lock:
        return aio.Lock(self._store_name, client.aio)

    def acquire(self, blocking: bool = True, timeout: Timeout = None) -> Any:
        """Acquire the lock; return True, or False if that times out.

        Args:
            blocking: False does not wait, and takes no timeout.
            timeout: seconds, "200ms" or a timedelta; None waits for ever.

        Raises:
            ValueError: not blocking, with a timeout.
            TimeoutError: the call has no timeout or does not wait, and no replica answered within
                `raftcoord.timeout`.
        """
        return self._acquire(blocking_seconds(blocking, timeout))

    def release(self) -> Any:
        """Release the lock; return True.

        Raises:
            NotAcquired: this handle does not hold it (a RuntimeError and ValueError).
            LockLost: this handle lost it with its session; another client may have held it since.
        """
        return self._release()

    def locked(self) -> Any:
        """Return whether any client holds the lock."""
        return self._run(self._object.locked())

    def register(self) -> Any:
        """Do nothing: a lock needs no registration here."""
        return self._run(asyncio.sleep(0))


@public("raftcoord.dask")
class MultiLock(DaskLease[aio.MultiLock]):
    """Locks that are acquired together: all of them, or any `num_locks` of them, or none.

    Args:
        names: the locks; at least one is needed to acquire.
        client: a Dask client; None takes that of the task or process.
        address: of the replicas; None takes it from the plugin or from Dask's configuration.
    """

    KIND: ClassVar[str] = "multilock"

    def __init__(
        self,
        names: Sequence[Any] | None = None,
        client: Client | None = None,
        *,
        address: str | Iterable[str] | None = None,
    ) -> None:
        self.names = names or []
        if isinstance(self.names, str | bytes):
            raise TypeError("names must be a list of names, not a single name")
        # Dask's MultiLock("a") and Lock("a") are independent; in the store they would be the same lock.
        self._store_names = [(TAG, self.KIND, store_name(name, self.KIND)[1]) for name in self.names]
        self._init_state(client, address)

    def __repr__(self) -> str:
        return f"<MultiLock {self.names!r}>"

    def _options(self) -> dict[str, Any]:
        return {"names": self.names}

    def _make(self, client: StoreClient) -> aio.MultiLock:
        return aio.MultiLock(self._store_names, client.aio)

    def acquire(self, blocking: bool = True, timeout: Timeout = None, num_locks: int | None = None) -> Any:
        """Acquire the locks; otherwise like `Lock.acquire`.

        Args:
            num_locks: how many of the names are needed; None for all.

        Raises:
            ValueError: there are no names, or fewer than `num_locks`. Also as `Lock.acquire`.
        """
        timeout_s = blocking_seconds(blocking, timeout)
        count = check_num_locks(num_locks or None, len(set(self._store_names)))
        return self._acquire(timeout_s, num_locks=count)

    def release(self) -> Any:
        """Release the locks. Raises: as `Lock.release`."""
        self._check_held("not acquired")
        return self._run(self._release_all())

    async def _release_all(self) -> None:
        await self._release_on_loop()

    def locked(self) -> bool:
        """Return whether this handle holds its locks. Makes no call."""
        return self._store is not None and self._store[1].locked()


@public("raftcoord.dask")
class Semaphore(DaskLease[aio.Semaphore]):
    """Limits how many processes do something at a time: they share `max_leases` leases.

    Leases are held only while the session of their process lives. If a session is lost, its process learns of
    it before the replicas grant the leases to others.

    Args:
        max_leases: how many leases there are. All handles of one semaphore must agree.
        name: None makes a random one.
        scheduler_rpc: ignored; Dask has it.
        loop: ignored; Dask has it.
        client: a Dask client; None takes that of the task or process.
        address: of the replicas; None takes it from the plugin or from Dask's configuration.
    """

    KIND: ClassVar[str] = "semaphore"

    def __init__(
        self,
        max_leases: int = 1,
        name: Any = None,
        scheduler_rpc: Any = None,
        loop: Any = None,
        *,
        client: Client | None = None,
        address: str | Iterable[str] | None = None,
    ) -> None:
        self.max_leases = check_max_leases(max_leases)
        if client is None and isinstance(scheduler_rpc, Client):
            client = scheduler_rpc
        super().__init__(name, client, address)

    def _options(self) -> dict[str, Any]:
        return {"name": self.name, "max_leases": self.max_leases}

    def _make(self, client: StoreClient) -> aio.Semaphore:
        return aio.Semaphore(self.max_leases, self._store_name, client.aio)

    def __await__(self) -> Generator[Any, None, Semaphore]:
        yield from bridge.call_async(_register(self._object)).__await__()
        return self

    def register(self, **kwargs: Any) -> Any:
        """Create the semaphore with its `max_leases`. The first acquire does so as well.

        Raises:
            InconsistentMaxLeases: it exists with another number (a ValueError).
        """
        return self._run(_register(self._object))

    def acquire(self, timeout: Timeout = None) -> Any:
        """Acquire a lease; return True, or False if that times out.

        Args:
            timeout: seconds, "200ms" or a timedelta; None waits for ever.

        Raises:
            InconsistentMaxLeases: the semaphore exists with another `max_leases` (a ValueError).
            SemaphoreClosed: the semaphore was closed while the call waited, or this handle has closed it or
                learned of that before (a RuntimeError). Any other handle makes a new semaphore.
            TimeoutError: the call has no timeout or does not wait, and no replica answered within
                `raftcoord.timeout`.
        """
        return self._acquire(seconds(timeout))

    def release(self) -> Any:
        """Release a lease; return True, or False if the call timed out and is repeated in the background.

        Raises:
            NotAcquired: this handle holds no lease (a RuntimeError and ValueError).
            LockLost: this handle lost the lease with its session.
            SemaphoreClosed: another handle has closed the semaphore (a RuntimeError).
        """
        return self._release()

    async def _release_on_loop(self) -> bool:
        try:
            return await super()._release_on_loop()
        except OutcomeUnknown:
            return False

    def get_value(self) -> Any:
        """Return how many leases are held, by all processes together."""
        return self._run(self._object.get_value())

    def close(self) -> Any:
        """Remove the semaphore. Its leases become invalid, and waiting calls raise `SemaphoreClosed`."""
        return self._run(self._object.close())


async def _register(semaphore: aio.Semaphore) -> None:
    status = await semaphore.status()
    if status is None:
        if await semaphore.acquire(0):
            await semaphore.release()
    elif status.max_leases != semaphore.max_leases:
        raise InconsistentMaxLeases(
            f"semaphore {semaphore.name!r} has {status.max_leases} leases, not {semaphore.max_leases}"
        )
