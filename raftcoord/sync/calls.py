"""Calls that threads make, and the event loop that carries them out for them.

Invariants:
  1. A call that is interrupted is cancelled, and all that it has brought is undone; what gives something back
     is sent in any case.
  2. What a thread has accepted stays its own: the loop settles that with the next call, or a little later.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import threading
import types
from collections import deque
from collections.abc import Coroutine, Generator
from types import FrameType
from typing import Any, Final, Generic, TypeVar

from raftcoord.client.ownership import set_caller, set_task_owner
from raftcoord.client.session.grant_handoff import Receipt, set_receipt

_T = TypeVar("_T")
# Methods that begin even if their thread was interrupted before: else a lock would stay held.
_RELEASE_METHODS: Final = (".release", ".resign", ".leave", ".ack", ".nack", ".__aexit__", "Client.close")
_SETTLE_AFTER_S: Final = 0.005  # unless another call comes before


def name_of(coroutine: Coroutine[Any, Any, Any]) -> str:
    return getattr(coroutine, "__qualname__", "")


def _is_user_coroutine(coroutine: Coroutine[Any, Any, Any]) -> bool:
    """Whether a coroutine was not written in this package.

    It has a grant as soon as its own `await` returns. If the thread accepted them all at its end, a long one
    would never confirm its items, and it would stop once too many calls are open.
    """
    frame: FrameType | None = getattr(coroutine, "cr_frame", None)
    return frame is None or not frame.f_globals.get("__name__", "").startswith("raftcoord.")


@types.coroutine
def _until_next_step() -> Generator[None]:
    yield


class Call(Generic[_T]):
    """A coroutine that a thread waits for.

    `asyncio.run_coroutine_threadsafe` does the same, and takes a tenth more of the time of a whole call.
    """

    __slots__ = (
        "_context",
        "_coroutine",
        "_error",
        "_result",
        "caller",
        "ended",
        "receipt",
        "task",
        "thread",
    )

    def __init__(self, coroutine: Coroutine[Any, Any, _T]) -> None:
        self._coroutine = coroutine
        self._context = contextvars.copy_context()
        self.caller = threading.current_thread()
        self.thread: CallLoop | None = None  # to which it was given
        self.receipt = Receipt()
        self.task: asyncio.Task[None] | None = None
        self._result: _T
        self._error: BaseException | None = None
        self.ended = threading.Lock()  # released at the end of the coroutine
        self.ended.acquire()

    @property
    def gives_back(self) -> bool:
        """Whether the coroutine releases something."""
        return name_of(self._coroutine).endswith(_RELEASE_METHODS)

    def start(self) -> None:
        """Start the coroutine, unless that was done, or the thread was interrupted before."""
        is_interrupted = self.receipt.is_accepted is False
        if self.task is None and (not is_interrupted or self.gives_back):
            self.task = self._context.run(self._create_task)
            if is_interrupted:
                self.cancel()

    def _create_task(self) -> asyncio.Task[None]:
        is_user_code = _is_user_coroutine(self._coroutine)
        set_receipt(None if is_user_code else self.receipt)
        if not is_user_code:
            set_caller(self.caller)
        assert self.thread is not None
        work = self._run()
        work.send(None)  # now it reaches its end even if the task is cancelled before its first step
        task = self.thread.loop.create_task(work, context=self._context)
        if is_user_code:  # its tasks must not share a lock as if they were one
            set_task_owner(task, self.caller)
        return task

    async def _run(self) -> None:
        """Run the coroutine, and wake the thread. A callback of the task would do that a step later."""
        try:
            await _until_next_step()
            self._result = await self._coroutine
        except BaseException as error:
            self._coroutine.close()  # it may not have begun
            self._error = error
        assert self.thread is not None
        if not self.receipt.settle():
            self.thread.settle_later(self.receipt)
        self.thread.cancelled.discard(self)
        self.ended.release()

    def result(self) -> _T:
        """Return the result of the coroutine, which has ended, or raise its error."""
        if self._error is not None:
            raise self._error
        return self._result

    def cancel(self) -> None:
        """The thread was interrupted: cancel the coroutine, and undo what it has brought."""
        if self.task is None:
            self.start()
            if self.task is None:
                self._coroutine.close()
        elif self.task.done():
            self.receipt.settle()
        else:  # after its first step: what gives something back must at least be sent
            assert self.thread is not None
            if not _is_user_coroutine(self._coroutine):  # which may take long to end
                self.thread.cancelled.add(self)
            asyncio.get_running_loop().call_soon(self.task.cancel)


class Submitted(Generic[_T]):
    """A coroutine for which no thread needs to wait."""

    def __init__(self, coroutine: Coroutine[Any, Any, _T]) -> None:
        self._coroutine = coroutine
        self._context = contextvars.copy_context()
        self.future: concurrent.futures.Future[_T] = concurrent.futures.Future()

    def start(self) -> None:
        loop = asyncio.get_running_loop()
        task = self._context.run(loop.create_task, self._coroutine)

        def cancel(future: concurrent.futures.Future[_T]) -> None:
            if future.cancelled():
                loop.call_soon_threadsafe(task.cancel)

        task.add_done_callback(self._end)
        self.future.add_done_callback(cancel)

    def _end(self, task: asyncio.Task[_T]) -> None:
        error = None if task.cancelled() else task.exception()
        if task.cancelled():
            self.future.cancel()
        if not self.future.set_running_or_notify_cancel():
            return
        if error is not None:
            self.future.set_exception(error)
        else:
            self.future.set_result(task.result())


class CallLoop:
    """Carries out the calls of threads on an event loop.

    Args:
        thread: runs the loop.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, thread: threading.Thread) -> None:
        self.loop, self.thread = loop, thread
        self._inbox: deque[Call[Any] | Submitted[Any]] = deque()
        self._context = contextvars.Context()
        self.cancelled: set[Call[Any]] = set()  # which have not ended yet; not those of the user
        self._undecided: list[Receipt] = []
        self._settle_timer: asyncio.TimerHandle | None = None

    def enqueue(self, call: Call[Any] | Submitted[Any]) -> bool:
        """Start a call soon; from any thread. Returns False if the loop has ended."""
        self._inbox.append(call)
        try:
            self.loop.call_soon_threadsafe(self.start_calls, context=self._context)
        except RuntimeError:  # it is closed
            try:
                self._inbox.remove(call)
            except ValueError:
                return True  # `_run` has given it to another thread
            return False
        return True

    def start_calls(self) -> None:
        """Start what was given, and act on what threads have decided: what is confirmed travels on a call."""
        while self._inbox:
            self._inbox.popleft().start()
        if self._undecided:
            self._settle()

    def settle_later(self, receipt: Receipt) -> None:
        """Act on the decision of a thread that is about to get its result."""
        self._undecided.append(receipt)
        if self._settle_timer is None:
            self._settle_timer = self.loop.call_later(_SETTLE_AFTER_S, self._on_settle_timer)

    def _on_settle_timer(self) -> None:
        self._settle_timer = None
        undecided, self._undecided = self._undecided, []
        for receipt in undecided:
            if not receipt.settle():
                self.settle_later(receipt)

    def _settle(self) -> None:
        self._undecided = [receipt for receipt in self._undecided if not receipt.settle()]
