"""The one thread per process on which the synchronous objects run their event loop.

Invariants:
  1. There is at most one loop thread in a process; a forked child starts its own. An idle loop thread can be
     stopped without losing a call: the next call starts a new thread.
  2. A call that is interrupted, by whatever and at whatever moment, is cancelled, and all that it has brought
     is undone. `call` accepts a result with an assignment, and then only returns. Python interrupts a thread
     only where a function begins, after a call into C, and in loops.
  3. No lock is held while a call is made: a signal handler, a log handler or `__del__` may make another call
     in the middle of it.
  4. Nothing of the user runs on the loop thread. Callbacks run on a second thread, in order, so that they may
     block and use the objects.
  5. When the interpreter exits, threads that still wait for a call end silently.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import inspect
import queue
import sys
import threading
from collections.abc import Callable, Coroutine
from types import FrameType
from typing import Any, Final, TypeAlias, TypeVar, overload

from raftcoord.client import forking
from raftcoord.client.current.scopes import bind_current_scopes
from raftcoord.client.logs import allow_handlers_on, defer_handlers_on, get_logger
from raftcoord.protocol.errors import ClientClosed, RaftcoordError
from raftcoord.sync.calls import Call, CallLoop, Submitted, name_of

if sys.platform == "win32":
    from asyncio import new_event_loop
else:
    from uvloop import new_event_loop

logger = get_logger(__name__)
get_logger("asyncio")  # it reports what fails on an event loop

_T = TypeVar("_T")
_R = TypeVar("_R")
_Callback: TypeAlias = tuple[Callable[[], object], Callable[..., None]]  # of the user, and what runs it
_INTERRUPT_S: Final = 0.1  # Windows tells a thread of Ctrl-C only when it does not wait


class LoopThread(CallLoop):
    """An event loop on a daemon thread of its own."""

    def __init__(self) -> None:
        thread = threading.Thread(target=self._run, name="raftcoord-loop", daemon=True)
        super().__init__(new_event_loop(), thread)
        if sys.platform != "win32":  # which does not fork
            poll_set: Callable[[], int] = getattr(self.loop, "_get_backend_id")  # noqa: B009  # not in the stubs
            forking.watch(self, poll_set())
        self._callbacks: queue.SimpleQueue[_Callback | None] | None = None
        thread.start()

    def _run(self) -> None:
        asyncio.set_event_loop(self.loop)
        defer_handlers_on(threading.get_ident())
        self.loop.run_forever()
        allow_handlers_on(threading.get_ident())
        if self._callbacks is not None:
            self._callbacks.put(None)
        forking.unwatch(self)
        self.loop.close()
        while self._inbox:  # calls that came while it stopped
            enqueue_call(self._inbox.popleft())

    def stop(self) -> bool:
        """End the loop and its threads unless it has work; return whether it ended."""
        stopped: concurrent.futures.Future[bool] = concurrent.futures.Future()
        self.loop.call_soon_threadsafe(self._stop_if_idle, stopped)
        if stopped.result():
            self.thread.join()
        return stopped.result()

    def _stop_if_idle(self, stopped: concurrent.futures.Future[bool]) -> None:
        self._settle()
        is_idle = not (self._inbox or self._undecided or asyncio.all_tasks(self.loop))
        if is_idle:
            _process_state.forget(self)
            self.loop.stop()
        stopped.set_result(is_idle)

    def run_callback(self, function: Callable[[], object]) -> None:
        """Run a function of the user soon, on the thread for callbacks; not when the interpreter exits.

        Then all locks that are still held are released. An `on_lost` that ends the program would make its end
        look like a failure.
        """
        if is_exiting():
            return
        if self._callbacks is None:
            self._callbacks = queue.SimpleQueue()
            threading.Thread(
                target=_run_callbacks, args=(self._callbacks,), name="raftcoord-callbacks", daemon=True
            ).start()
        self._callbacks.put((function, bind_current_scopes(_run_callback)))


def _run_callbacks(callbacks: queue.SimpleQueue[_Callback | None]) -> None:
    while (entry := callbacks.get()) is not None:
        function, run = entry
        try:
            run(function)
        except SystemExit:  # as in any thread but the main one, this does not end the program
            if is_abandoned_at_exit():
                return
            logger.error("callback_exited function=%r", function)
        except BaseException:  # a failing callback must not stop later ones
            logger.exception("callback_failed function=%r", function)


def _run_callback(function: Callable[[], object]) -> None:
    result = function()
    if inspect.iscoroutine(result):
        asyncio.run(result)


class _ProcessState:
    """The loop thread of this process, once there is one."""

    def __init__(self) -> None:
        self.stopping = threading.Lock()
        self.threads: dict[str, LoopThread] = {}  # at most one: a dict decides at once which of two is first
        self.exiting_thread: threading.Thread | None = None  # runs the exit handlers of the interpreter

    def forget(self, thread: LoopThread) -> None:
        if self.threads.get("loop") is thread:
            del self.threads["loop"]


_process_state: Final = _ProcessState()


def loop_thread() -> LoopThread:
    """Return the loop thread of this process; start it if needed.

    Raises:
        RuntimeError: gevent or eventlet has replaced the threads of this process.
    """
    thread = _process_state.threads.get("loop")
    if thread is None:
        _reject_green_threads()
        new = LoopThread()
        thread = _process_state.threads.setdefault("loop", new)
        if thread is not new:  # another thread, or a signal handler of this one, was quicker
            new.stop()
    return thread


def _reject_green_threads() -> None:
    """Refuse to start an event loop that would block all others: with green threads there is only one."""
    gevent, eventlet = (sys.modules.get(name) for name in ("gevent.monkey", "eventlet.patcher"))
    if gevent is not None and gevent.is_module_patched("threading"):
        name = "gevent"
    elif eventlet is not None and eventlet.is_monkey_patched("thread"):
        name = "eventlet"
    else:
        return
    raise RuntimeError(
        f"raftcoord needs real threads, and {name} has replaced them: use workers with threads instead "
        f"of {name}, for example gunicorn -k gthread or celery -P threads"
    )


def enqueue_call(call: Call[Any] | Submitted[Any]) -> LoopThread:
    """Start a call soon on this process's loop thread, which is returned."""
    while True:
        thread = loop_thread()
        if isinstance(call, Call):
            call.thread = thread
        if thread.enqueue(call):
            return thread


@overload
def call(coroutine: Coroutine[Any, Any, _T], finish: None = None) -> _T: ...
@overload
def call(coroutine: Coroutine[Any, Any, _T], finish: Callable[[_T], _R] | None) -> _R: ...
def call(coroutine: Coroutine[Any, Any, Any], finish: Callable[[Any], Any] | None = None) -> Any:
    """Run a coroutine on this process's loop thread and return its result.

    If this does not return, what the coroutine has acquired is given back; one of the user is cancelled, and
    does that itself. In `__del__`, which may run on the
    loop thread, this does not wait, and returns None.

    Args:
        finish: makes the result from that of the coroutine, in this thread.

    Raises:
        SystemExit: the interpreter exits without waiting for this thread.
        ClientClosed: the interpreter has ended all threads.
        RuntimeError: this is the loop thread, or there cannot be one.
    """
    pending = Call(coroutine)
    try:
        if _process_state.exiting_thread is not None and _is_too_late(coroutine):
            return None
        thread = loop_thread()
        if pending.caller is thread.thread:
            _check_finalizer(coroutine, finish)
            submit(coroutine).add_done_callback(_log_failure)
            return None
        pending.thread = thread
        if not thread.enqueue(pending):
            enqueue_call(pending)
        if sys.platform == "win32":
            while not pending.ended.acquire(timeout=_INTERRUPT_S):
                pass
        else:
            pending.ended.acquire()
        result = pending.result()
        if finish is not None:
            result = finish(result)
        if pending.receipt.lends and pending.thread is not None:  # this process may end soon
            pending.thread.loop.call_soon_threadsafe(pending.thread.start_calls)
    except RaftcoordError:
        pending.receipt.is_accepted = True  # the error is the answer
        if is_abandoned_at_exit():
            raise SystemExit from None
        raise
    except BaseException:  # most likely an interrupt, and another one may follow: first what cannot be lost
        pending.receipt.is_accepted = False
        if pending.thread is not None:
            try:  # noqa: SIM105  # `suppress` is written in Python, and can be interrupted
                pending.thread.loop.call_soon_threadsafe(pending.cancel)
            except RuntimeError:  # the loop has just ended, and another one will start the call
                pass
        elif pending.gives_back:
            enqueue_call(pending)
        else:
            coroutine.close()
        raise
    pending.receipt.is_accepted = True  # from here to the end of the caller's method, nothing can interrupt
    return result


def _log_failure(future: concurrent.futures.Future[Any]) -> None:
    """Report what `__del__` could not wait for."""
    if not future.cancelled() and (error := future.exception()) is not None:
        logger.warning("call_in_destructor_failed error=%r", error)


def _is_too_late(coroutine: Coroutine[Any, Any, Any]) -> bool:
    """Whether there is nothing left to do for a call, because the interpreter exits.

    Raises: as `call`.
    """
    if not (sys.is_finalizing() or is_abandoned_at_exit()):
        return False
    coroutine.close()
    if is_abandoned_at_exit():
        raise SystemExit
    # Daemon threads stand still by now. The end of the sessions has released all locks.
    if name_of(coroutine).endswith((".release", ".__aexit__")):
        return True
    raise ClientClosed("the program has ended, and its clients are closed")


def _check_finalizer(coroutine: Coroutine[Any, Any, Any], finish: object) -> None:
    """Refuse a call on the loop thread, unless it comes from `__del__` and needs no answer."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_name != "__del__":
        frame = frame.f_back
    if frame is None or finish is not None:
        coroutine.close()
        raise RuntimeError(
            "a synchronous call on the event loop of raftcoord would deadlock; use raftcoord.aio there"
        )


def is_abandoned_at_exit() -> bool:
    """Whether the interpreter exits without waiting for this thread."""
    return _process_state.exiting_thread not in (None, threading.current_thread())


def is_exiting() -> bool:
    """Whether the interpreter exits; all sessions end now."""
    return _process_state.exiting_thread is not None


def mark_exiting() -> None:
    """The interpreter exits: from now on, a failing call ends its thread without a traceback."""
    _process_state.exiting_thread = threading.current_thread()


def submit(coroutine: Coroutine[Any, Any, _T]) -> concurrent.futures.Future[_T]:
    """Run a coroutine on this process's loop thread."""
    submitted = Submitted(coroutine)
    enqueue_call(submitted)
    return submitted.future


def stop_loop_thread() -> bool:
    """End this process's loop thread if it is idle; return whether there is none any more.

    A later call starts another one. Not to be called on the loop thread itself.
    """
    with _process_state.stopping:
        thread = _process_state.threads.get("loop")
        return thread is None or thread.stop()


def _after_fork() -> None:
    # The thread does not exist in the child; its loop must not be closed there (see `forking`).
    forking.leak(_process_state.threads.pop("loop", None))
    _process_state.exiting_thread = None
    _process_state.stopping = threading.Lock()


forking.call_in_child(_after_fork)
