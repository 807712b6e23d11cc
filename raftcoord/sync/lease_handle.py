"""The common parts of the synchronous objects that hold grants."""

from __future__ import annotations

import functools
import inspect
import threading
from collections.abc import Callable
from typing import Any, Generic, ParamSpec, Self, TypeVar, cast

from raftcoord.client.lease_handle import Acquired, Block, LeaseBlock, LeaseHandle
from raftcoord.client.ownership import on_behalf_of_this_thread
from raftcoord.client.timeouts import Timeout
from raftcoord.sync.blocks import ends_block
from raftcoord.sync.handle import SyncHandle

_P = ParamSpec("_P")
_T = TypeVar("_T")


def make_held_check(aio: LeaseHandle, *, already_held: int = 0) -> Callable[[], bool]:
    """Return what tells later whether this thread holds more of a handle than before a block that begins now.

    Args:
        begun: how many grants of the block the thread has already.
    """
    hold_count, owner = aio._hold_count, threading.current_thread()
    baseline = hold_count(owner) - already_held
    return lambda: hold_count(owner) > baseline


class SyncLeaseHandle(SyncHandle):
    """A handle of grants that last as long as the client's session."""

    _aio: LeaseHandle

    @property
    def fence(self) -> int:
        """The number of the grant: larger than that of every earlier grant of anything in the store.

        If this thread holds several grants, it is that of the last one. Send it to the resource that the lock
        protects. The resource can then refuse the smaller number of a client that has lost its grant.

        Raises:
            NotHolder: this thread holds no grant of this handle.
            LockLost: this thread lost its grant.
        """
        with on_behalf_of_this_thread():
            return self._aio.fence

    def _entered(self) -> Any:
        return self._aio

    def _still_holds(self) -> Callable[[], bool]:
        return lambda: any(self._aio._holdings)  # of a claim, which has one grant

    def _acquired(self, granted: bool) -> bool:
        """Return what `acquire` returns."""
        result = cast(SyncAcquired, SyncAcquired.by(self._aio, granted))
        result._owner = self
        return cast(bool, result)


_S = TypeVar("_S", bound=SyncLeaseHandle)


class SyncAcquired(Acquired):
    """True or False, as `acquire` returns it: `with lock.acquire(timeout=1)` releases the lock."""

    _owner: SyncLeaseHandle

    def __enter__(self) -> SyncLeaseHandle:  # type: ignore[override]
        self.check()
        return self._owner

    @ends_block
    def __exit__(self, *error: Any) -> None:
        self._owner._client.run(self.__aexit__(*error))

    def _entered(self) -> Acquired:
        return self

    def _still_holds(self) -> Callable[[], bool]:
        return make_held_check(self._handle, already_held=self)


class SyncBlock(Generic[_S]):
    """Holds a grant for one `with` block, or for each call of a function that it decorates.

    Args:
        aio: the asyncio object behind this one.
    """

    def __init__(self, handle: _S, aio: Block[Any]) -> None:
        self._handle = handle
        self._aio = aio

    def __repr__(self) -> str:
        return f"<Block of {self._handle!r}>"

    def __enter__(self) -> _S:
        self._handle._client.run(self._aio.__aenter__())
        return self._handle

    def _entered(self) -> Block[Any]:
        return self._aio

    def _still_holds(self) -> Callable[[], bool]:
        return lambda: self._aio.is_held

    @ends_block
    def __exit__(self, *error: Any) -> None:
        self._handle._client.run(self._aio.__aexit__(*error))

    def __call__(self, function: Callable[_P, _T]) -> Callable[_P, _T]:
        """Decorate a function: each call acquires the grant, and releases it at its end."""
        # These would release the grant before they begin to run.
        if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(
                f"{self._handle!r} cannot decorate an `async def`; use the object of raftcoord.aio"
            )
        if inspect.isgeneratorfunction(function):
            raise TypeError(f"{self._handle!r} cannot decorate a generator; use `with` inside of it")

        @functools.wraps(function)
        def call(*args: _P.args, **kwargs: _P.kwargs) -> _T:
            with SyncBlock(self._handle, self._aio.clone()):
                return function(*args, **kwargs)

        return call


class SyncLeaseBlock(SyncLeaseHandle):
    """A handle that `with` acquires and releases."""

    _aio: LeaseBlock

    def __enter__(self) -> Self:
        self._client.run(self._aio.__aenter__())
        return self

    def _still_holds(self) -> Callable[[], bool]:
        return make_held_check(self._aio)

    @ends_block
    def __exit__(self, *error: Any) -> None:
        self._client.run(self._aio.__aexit__(*error))

    def hold(self, timeout: Timeout = None) -> SyncBlock[Self]:
        """Hold it for a `with` block, or for each call of a function that this decorates.

        Args:
            timeout: how long to wait for the grant; after that, the block raises `CallTimeout`.
        """
        return SyncBlock(self, self._aio.hold(timeout))
