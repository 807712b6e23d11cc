"""Runs calls from the threads and event loops of Dask on the loop thread of raftcoord.

All objects of a process share the connection on that thread.

Invariants:
  1. A caller that is cancelled cancels its call.
  2. A grant (an item, a lock) either reaches the caller or is undone, however late the caller is cancelled.
  3. If a grant is lost with its session before it reaches the caller, the call is repeated.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import Callable, Coroutine
from typing import Any, Generic, TypeVar

from distributed import Client, get_client, get_worker

from raftcoord.client.callbacks import ignore_error
from raftcoord.client.deadline import Deadline
from raftcoord.client.ownership import current_owner, on_behalf_of, owned_by_caller
from raftcoord.client.session.grant_handoff import GrantCheck, accepted_by
from raftcoord.protocol.errors import SessionLost
from raftcoord.sync.loop_thread import call as call
from raftcoord.sync.loop_thread import submit

_T = TypeVar("_T")


def current_worker() -> Any:
    """Return the Dask worker whose task this is, or None."""
    try:
        return get_worker()
    except ValueError:
        return None


def known_client() -> Client | None:
    """Return the Dask client of this process or context, if there is one."""
    try:
        return Client.current()
    except ValueError:
        return None


def is_open(client: Client | None) -> bool:
    """Return whether there is a Dask client that is not closed and has not lost its scheduler."""
    return client is not None and client.status != "closed"


def is_asynchronous(client: Client | None) -> bool:
    """Return whether a call here must return an awaitable, by Dask's rule.

    It must on the event loop of the Dask client or worker. If there is neither, it must on any event loop.
    """
    if client is not None:
        return bool(client.asynchronous)
    running = asyncio._get_running_loop()  # get_running_loop would raise in most calls
    if running is None:
        return False
    worker = current_worker()
    if worker is not None and worker.loop.asyncio_loop is running:
        return True
    default_client = known_client()
    if default_client is not None:
        return default_client.loop.asyncio_loop is running
    return worker is None


def start(coroutine: Coroutine[Any, Any, _T]) -> concurrent.futures.Future[_T]:
    """Run a coroutine on the loop thread, on behalf of the caller."""
    with on_behalf_of(current_owner()):
        return submit(coroutine)


@owned_by_caller
async def call_async(coroutine: Coroutine[Any, Any, _T]) -> _T:
    """Run a coroutine on the loop thread and return its result."""
    return await asyncio.wrap_future(start(coroutine))


async def call_granting(
    function: Callable[[], Coroutine[Any, Any, _T]], check: Callable[[_T], None] | None = None
) -> _T:
    """Run a coroutine that makes one granting call and returns the grant; return it.

    Args:
        check: if it raises for a grant, the grant is undone.
    """
    offer: _Offer[_T] = _Offer()
    call_future = asyncio.wrap_future(start(offer.run(function)))
    call_future.add_done_callback(ignore_error)
    try:
        while not call_future.done():
            await asyncio.wait({call_future, offer.payload}, return_when=asyncio.FIRST_COMPLETED)
            if offer.payload.done():
                grant = offer.payload.result()
                if check is not None:
                    check(grant)
                if offer.take():
                    return grant  # without another `await`, at which the caller could be cancelled
    except BaseException:
        call_future.cancel()
        raise
    return call_future.result()


@owned_by_caller
async def call_undoable(
    function: Callable[[], Coroutine[Any, Any, _T]], undo: Callable[[], Coroutine[Any, Any, Any]]
) -> _T:
    """Run a coroutine on the loop thread and return its result.

    Args:
        undo: called there if the coroutine returned a true value after the caller was cancelled.
    """
    tasks: list[asyncio.Task[Any]] = []

    async def run() -> _T:
        task = asyncio.current_task()
        assert task is not None
        tasks.append(task)
        return await function()

    async def undo_if_granted() -> None:
        if not tasks:
            return
        await asyncio.wait(tasks)
        if not tasks[0].cancelled() and tasks[0].exception() is None and tasks[0].result():
            await undo()

    try:
        return await asyncio.wrap_future(start(run()))
    except asyncio.CancelledError:
        start(undo_if_granted())
        raise


async def retry_on_session_loss(function: Callable[[], Coroutine[Any, Any, _T]]) -> _T:
    """Repeat a call whenever the session is lost meanwhile, because that undoes its grant."""
    while True:
        try:
            return await function()
        except SessionLost:
            continue  # after `close`, the next attempt raises ClientClosed


def with_deadline(
    timeout_s: float | None, what: str, function: Callable[[float | None], Coroutine[Any, Any, _T]]
) -> Callable[[], Coroutine[Any, Any, _T]]:
    """Return a function that makes a call, and repeats it, within one timeout from the first attempt on."""
    deadlines: list[Deadline] = []

    async def attempt() -> _T:
        if not deadlines:
            deadlines.append(Deadline(timeout_s, asyncio.get_running_loop().time, what))
        return await function(deadlines[0].left_s())

    return attempt


class _Offer(Generic[_T]):
    """One grant on its way to the event loop of its caller."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.payload: asyncio.Future[_T] = self._loop.create_future()
        self._is_valid: GrantCheck = lambda: False
        self._decided: asyncio.Future[None] | None = None  # of the loop thread
        self._taken = False

    async def run(self, function: Callable[[], Coroutine[Any, Any, _T]]) -> _T:
        while True:
            try:
                with accepted_by(self._accept):
                    return await function()
            except SessionLost:
                if self._taken:
                    raise  # the session was lost just after that: the caller has the grant

    async def _accept(self, payload: _T, is_valid: GrantCheck) -> None:
        self._is_valid = is_valid
        self._decided = asyncio.get_running_loop().create_future()
        self._loop.call_soon_threadsafe(lambda: _set_result(self.payload, payload))  # of that moment
        await self._decided

    def take(self) -> bool:
        """Take the grant; call this on the caller's loop.

        Returns False if the grant was lost with its session. Then `payload` is a new future, for the next
        grant.
        """
        assert self._decided is not None
        self._taken = self._is_valid()
        if not self._taken:
            self.payload = self._loop.create_future()
        self._decided.get_loop().call_soon_threadsafe(_set_result, self._decided, None)
        return self._taken


def _set_result(future: asyncio.Future[_T], result: _T) -> None:
    if not future.done():
        future.set_result(result)


def dask_client(explicit: Client | None) -> Client:
    """Return the Dask client, found in the same way as by Dask's own objects.

    Args:
        explicit: the preferred client, unless it is closed or has lost its scheduler.

    Raises:
        ValueError: there is none.
    """
    if is_open(explicit):
        return explicit
    return get_client()
