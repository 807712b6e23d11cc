"""The common parts of the asyncio objects that hold grants: acquire, release, fences, loss.

Invariants:
  1. A grant is remembered in the same step of the loop in which its caller learns of it. So no cancellation
     comes between the two.
  2. From the beginning of a release, the handle does not hold the grant any more, whatever the answer.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import Any, Concatenate, Final, Generic, NoReturn, ParamSpec, Self, TypeVar

from raftcoord.client.client import Client
from raftcoord.client.handle import Handle
from raftcoord.client.holdings import Hold, Holdings, new_hold
from raftcoord.client.logs import get_logger
from raftcoord.client.ownership import (
    Owner,
    current_owner,
    on_behalf_of,
    owned_by_block_opener,
    owned_by_caller,
)
from raftcoord.client.session.grant_handoff import undo_unless_accepted
from raftcoord.client.timeouts import Timeout, check_blocking, parse_timeout
from raftcoord.protocol.errors import CallTimeout, Code, RaftcoordError, SessionLost
from raftcoord.protocol.operation import Operation, ResultT, without_waiting
from raftcoord.protocol.values import Name

logger = get_logger(__name__)

_NOT_GRANTED: Final = frozenset({Code.HELD, Code.CANCELLED})


class LeaseHandle(Handle):
    """A handle of grants that last as long as the client's session.

    Args:
        name: a str, int, bytes or tuple of these; None makes a random one.
        client: the client to use; None takes the current one.
        on_lost: called, without arguments, when a grant is lost; it must not block.
    """

    def __init__(
        self,
        name: Name | None = None,
        client: Client | None = None,
        *,
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        super().__init__(name, client)
        self._holdings = Holdings(self._what, on_lost)

    @property
    def fence(self) -> int:
        """The number of the grant: larger than that of every earlier grant of anything in the store.

        If this task holds several grants, it is that of the last one. Send it to the resource that the lock
        protects. The resource can then refuse the smaller number of a client that has lost its grant.

        Raises:
            NotHolder: this task holds no grant of this handle.
            LockLost: this task lost its grant.
        """
        return self._holdings.current().fence

    async def _request_grant(
        self, operation: Operation[ResultT], blocking: bool, timeout: Timeout
    ) -> ResultT | None:
        """Ask for a grant; return the answer, or None if it was refused, or did not come in time.

        So it is also in an outage, through which programs go on. The log says why nobody answers (`Core`).

        What is granted must be remembered with `_remember` before anything else is awaited.
        """
        check_blocking(blocking, timeout)
        timeout_s = parse_timeout(timeout)
        if not blocking or timeout_s == 0:
            operation, timeout_s = without_waiting(operation), None
        try:
            code, payload = await self._client.request(operation, timeout_s)
        except CallTimeout:
            if operation.waits:
                return None
            raise
        if code in _NOT_GRANTED:
            return None
        if code:
            self._raise_for_code(code, payload)
        result: ResultT = payload
        return result

    def _remember(self, fence: int, detail: Any = None) -> Hold:
        hold = self._holdings.add(new_hold(self._client, fence, detail))
        undo_unless_accepted(lambda: self._holdings.forget(hold))
        return hold

    def _hold_count(self, owner: Owner) -> int:
        """Return how often an owner would have to release until it holds nothing."""
        return self._holdings.count_of(owner)

    async def _release_hold(
        self, hold: Hold | None, operation_for: Callable[[int], Operation[None]], timeout: Timeout
    ) -> None:
        """Release a hold, by default the present one.

        Args:
            operation_for: makes the operation that releases the grant with a fence.
        """
        timeout_s = self._release_timeout_s(timeout)
        hold = self._holdings.remove(hold)
        try:
            operation = operation_for(hold.fence)
            code, payload = await self._client.request(operation, timeout_s, session=hold.session)
        except SessionLost:
            raise self._holdings.lost_error(hold) from None
        if code:
            self._raise_for_code(code, payload)

    def _release_timeout_s(self, timeout: Timeout) -> float | None:
        """Return the timeout of a release in seconds. An invalid call must raise here: it costs no hold."""
        self._client._check_loop()
        return parse_timeout(timeout) or None

    async def _exit(self, hold: Hold | None, error: BaseException | None) -> None:
        """Release a hold at the end of a block; a failure must not hide the exception of the block."""
        try:
            await self._release_after(hold, error)
        except RaftcoordError as failure:
            if error is None:
                raise
            logger.warning("release_failed object=%s error=%r", self._what, failure)

    async def _release_after(self, hold: Hold | None, error: BaseException | None) -> None:
        await self._release(hold, None)

    async def _release(self, hold: Hold | None, timeout: Timeout) -> None:
        """Release a hold, or the one that a use of the handle is about."""
        raise NotImplementedError


_H = TypeVar("_H", bound=LeaseHandle)
_L = TypeVar("_L", bound="LeaseBlock")
_P = ParamSpec("_P")
_T = TypeVar("_T")


class Acquired(int):
    """True or False, as `acquire` returns it: `async with await lock.acquire(timeout=1)` releases the lock.

    A bool could not do that: the block would raise `TypeError`, and the lock would stay held.
    """

    _handle: LeaseHandle

    @classmethod
    def by(cls, handle: LeaseHandle, granted: bool) -> bool:
        """Return whether a handle acquired something. For type checkers this is a bool, as it is used."""
        acquired = cls(granted)
        acquired._handle = handle
        return acquired  # type: ignore[return-value]

    def __repr__(self) -> str:
        return repr(bool(self))

    __str__ = __repr__

    def check(self) -> None:
        """Raise CallTimeout if it is False: the block must not begin."""
        if not self:
            raise CallTimeout(f"{self._handle._what} was not acquired in time")

    async def __aenter__(self) -> LeaseHandle:
        self.check()
        return self._handle

    @owned_by_block_opener
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._handle._exit(None, error)

    def __enter__(self) -> NoReturn:
        if self:
            with on_behalf_of(current_owner()):
                self._handle._client.core.background.start(self._handle._exit(None, None))
        raise TypeError(
            f"{self._handle._what} needs `async with`, for example: async with lock.hold(timeout=…)"
        )

    def __exit__(self, *error: object) -> None:
        """Do nothing: no block begins."""


def acquires(
    method: Callable[Concatenate[_H, _P], Coroutine[Any, Any, bool]],
) -> Callable[Concatenate[_H, _P], Coroutine[Any, Any, bool]]:
    """Mark a method that acquires something for its caller; what it returns can begin a block."""

    @owned_by_caller
    @functools.wraps(method)
    async def acquire(self: _H, /, *args: _P.args, **kwargs: _P.kwargs) -> bool:
        return Acquired.by(self, await method(self, *args, **kwargs))

    return acquire


class Block(Generic[_H]):
    """Holds a grant for one `async with` block, or for each call of a coroutine function that it decorates.

    Args:
        enter: acquires the grant, and returns the hold.
    """

    def __init__(self, handle: _H, enter: Callable[[], Coroutine[Any, Any, Hold]]) -> None:
        self._handle = handle
        self._enter = enter
        self._hold: Hold | None = None
        self._is_used = False

    def __repr__(self) -> str:
        return f"<Block of {self._handle!r}>"

    @property
    def is_held(self) -> bool:
        """Whether the block has its grant, and has not released it."""
        return self._hold in tuple(self._handle._holdings)

    def clone(self) -> Self:
        """Return an equal one for another block."""
        return type(self)(self._handle, self._enter)

    async def __aenter__(self) -> _H:
        if self._is_used:
            raise RuntimeError(
                f"{self._handle._what}: this object has begun a block already; call the method again"
            )
        self._is_used = True
        self._hold = await self._enter()
        return self._handle

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._handle._exit(self._hold, error)

    def __call__(
        self, function: Callable[_P, Coroutine[Any, Any, _T]]
    ) -> Callable[_P, Coroutine[Any, Any, _T]]:
        """Decorate a coroutine function: each call acquires the grant, and releases it at its end."""
        if not inspect.iscoroutinefunction(function):
            raise TypeError(
                f"{self._handle._what}: objects of raftcoord.aio can only decorate an `async def`"
            )

        @functools.wraps(function)
        async def call(*args: _P.args, **kwargs: _P.kwargs) -> _T:
            async with self.clone():
                return await function(*args, **kwargs)

        return call


class LeaseBlock(LeaseHandle):
    """A handle that `async with` acquires and releases."""

    async def acquire(self, *, timeout: Timeout = None) -> bool:
        """Acquire the grant; return whether that succeeded."""
        raise NotImplementedError

    async def _enter(self, timeout: Timeout) -> None:
        if not await self.acquire(timeout=timeout):
            raise self._timeout_error("was not acquired", timeout)

    async def _enter_held(self, timeout: Timeout) -> Hold:
        await self._enter(timeout)
        hold = self._holdings.newest()
        assert hold is not None
        return hold

    async def __aenter__(self: _L) -> _L:
        await self._enter(None)
        return self

    @owned_by_block_opener
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._exit(None, error)

    def hold(self: _L, timeout: Timeout = None) -> Block[_L]:
        """Hold it for an `async with` block, or for each call of a coroutine function that this decorates.

        Args:
            timeout: how long to wait for the grant; after that, the block raises `CallTimeout`.
        """
        parse_timeout(timeout)  # an invalid one raises here, and not in the first call of a function
        return Block(self, lambda: self._enter_held(timeout))

    def guard(self: _L, timeout: Timeout = None) -> Guard[_L]:
        """Like the handle itself, for an `async with` block that must stop as soon as the grant is lost.

        When the grant is lost, the task inside the block is cancelled, and the block raises `LockLost`. A
        plain `async with` block goes on to its end, and raises `LockLost` there.

        Args:
            timeout: how long to wait for the grant; after that, the block raises `CallTimeout`.
        """
        return Guard(self, lambda: self._enter_held(timeout))


class Guard(Generic[_H]):
    """Holds a grant for a block of one task, and cancels that task on a loss; see `LeaseBlock.guard`.

    Args:
        enter: acquires the grant, and returns the hold.
    """

    def __init__(self, handle: _H, enter: Callable[[], Coroutine[Any, Any, Hold]]) -> None:
        self._handle = handle
        self._enter = enter
        self._hold: Hold | None = None
        self._task: asyncio.Task[Any] | None = None
        self._cancelling = 0
        self._cancelled = False

    def __repr__(self) -> str:
        return f"<Guard of {self._handle!r}>"

    async def __aenter__(self) -> _H:
        if self._task is not None:
            raise RuntimeError("this guard has begun a block already; call guard() again")
        self._task = task = asyncio.current_task()
        assert task is not None
        self._hold = hold = await self._enter()
        self._cancelling = task.cancelling()
        if not hold.is_alive():
            await self._handle._exit(hold, None)
        hold.core.call_when_lost(self, self._on_lost)
        return self._handle

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._hold is not None
        assert self._task is not None
        self._hold.core.forget(self)
        # As in asyncio.timeout: a task that others have cancelled as well stays cancelled.
        is_ours = self._cancelled and self._task.uncancel() <= self._cancelling
        await self._handle._exit(self._hold, error)
        if is_ours and kind is asyncio.CancelledError:
            raise self._handle._holdings.lost_error(self._hold) from error

    def _on_lost(self) -> None:
        assert self._task is not None
        if self._task is asyncio.current_task():
            return  # it closes the client itself, and must finish that
        if self._hold not in tuple(self._handle._holdings):
            return  # it was released inside the block
        self._cancelled = True
        self._task.cancel()
