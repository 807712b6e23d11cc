"""Runs the synchronous client API on real threads, in simulated time.

A thread runs until it blocks on a call or its function returns. The simulation is suspended meanwhile.

Invariants:
  1. Either the simulation or a single thread runs at any time, so runs stay deterministic.
  2. A blocked thread can be interrupted, as by Ctrl-C.
  3. The threads of a killed process exit. Calls that they make while unwinding have no effect.
"""

import asyncio
import functools
import inspect
import io
import threading
from collections.abc import Callable, Container, Coroutine
from contextvars import ContextVar
from typing import Any, Final, Generic, TypeVar, cast

import raftcoord
from raftcoord import aio
from raftcoord.client.process.call_owner import current_owner
from raftcoord.runtime import Runtime
from raftcoord.sync.handle import SyncHandle
from raftcoord.sync.thread_calls import Submitted, ThreadCall
from raftcoord.testing.world.process import Process
from raftcoord.testing.world.programs import ProgramLoop
from raftcoord.testing.world.threads import ThreadGate, register_gate, unregister_gate

_T = TypeVar("_T")


class _Killed(BaseException):
    """Unwinds a thread whose process was killed."""


class Program(ProgramLoop):
    """A simulated client process that makes calls from threads or asyncio tasks.

    Args:
        client: the process's asyncio client, which the synchronous objects use too.
        runtime: the runtime for any other clients of the process.
        impatient: tasks to cancel just as their result becomes ready on the loop thread.
    """

    def __init__(
        self, process: Process, client: aio.Client, runtime: Runtime, impatient: Container[object]
    ) -> None:
        super().__init__(process, runtime, threading.current_thread())
        self._impatient = impatient
        self.client = raftcoord.Client.__new__(raftcoord.Client)
        self.client._aio, self.client._listeners = client, {}
        self._threads: list[ProgramThread] = []
        self._idle: list[ProgramThread] = []
        process.on_kill.append(self._end)

    def enqueue(self, call: ThreadCall[Any] | Submitted[Any]) -> bool:
        """Schedule a call, and make its thread wait in simulated time."""
        thread = threading.current_thread()
        if isinstance(call, ThreadCall) and isinstance(thread, ProgramThread):
            if not self.process.is_alive:
                raise _Killed
            call.ended = cast(Any, _CallCompletion(thread))
        elif isinstance(call, Submitted):
            task = asyncio.current_task()
            if task is not None and task in self._impatient:
                call.future.add_done_callback(lambda _: task.cancel())
        return super().enqueue(call)

    def run_callback(self, function: Callable[[], object]) -> None:
        """Schedule a user callback on the loop. The simulation's callbacks never block."""
        self.loop.call_soon(function)

    def new_thread(self) -> ProgramThread:
        """Start and return a new thread."""
        thread = ProgramThread(self)
        self._threads.append(thread)
        thread.start()
        return thread

    async def run(self, function: Callable[[], _T]) -> _T:
        """Call a function on an idle thread, starting one if necessary."""
        thread = self._idle.pop() if self._idle else self.new_thread()
        try:
            return await thread.call(function)
        finally:
            self._idle.append(thread)

    def _end(self) -> None:
        for thread in self._threads:
            thread.end()


class _CallCompletion:
    """Replaces the lock on which a thread waits for its call to complete."""

    def __init__(self, thread: ProgramThread) -> None:
        self._thread = thread
        self._is_complete = False

    def acquire(self) -> None:
        if not self._is_complete:
            self._thread.wait(self)

    def release(self) -> None:
        self._is_complete = True
        self._thread.program.loop.call_soon(self._thread.resume, self)


class _Outcome(Generic[_T]):
    """A function's return value or exception."""

    def __init__(self, value: _T | None = None, error: BaseException | None = None) -> None:
        self._value, self.error = value, error

    def result(self) -> _T:
        """Return the value, or raise the exception."""
        if self.error is not None:
            raise self.error
        return cast(_T, self._value)


class ProgramThread(threading.Thread, ThreadGate):
    """A program's worker thread, which runs one function at a time."""

    def __init__(self, program: Program) -> None:
        threading.Thread.__init__(self, name="program", daemon=True)
        ThreadGate.__init__(self, program.process)
        self.program = program
        self.is_busy = False
        self.task: asyncio.Task[Any] | None = None  # the task that awaits the current function
        self.outputs: dict[str, io.StringIO] = {}  # per-thread standard streams
        self._function: Callable[[], object] | None = None

    # Called on this thread.

    def run(self) -> None:
        """Run the submitted functions until `end` is called."""
        register_gate(self)
        self._thread_may_run.acquire()
        while self._function is not None:
            self._function()
            self._function = None
            self._world_may_run.release()
            self._thread_may_run.acquire()
        unregister_gate()
        self._world_may_run.release()

    # Called from the simulation.

    async def call(self, function: Callable[[], _T]) -> _T:
        """Run a function on the thread and return its result. Cancellation raises KeyboardInterrupt there."""
        ended = asyncio.get_running_loop().create_future()
        self.is_busy, self.task = True, asyncio.current_task()
        outcome = self._start_call(function, lambda: ended.set_result(None))
        while not outcome:
            try:
                await asyncio.wait([ended])
            except asyncio.CancelledError:
                self._interrupt_with(KeyboardInterrupt())
        self.is_busy = False
        if isinstance(outcome[0].error, KeyboardInterrupt):
            raise asyncio.CancelledError
        return outcome[0].result()

    def call_nonblocking(self, function: Callable[[], _T]) -> _T:
        """Run a function that never blocks on the thread, and return its result."""
        return self._start_call(function, lambda: None)[0].result()

    def _start_call(self, function: Callable[[], _T], on_done: Callable[[], None]) -> list[_Outcome[_T]]:
        """Run a function until it blocks or finishes; return a list that receives its outcome."""
        outcome: list[_Outcome[_T]] = []

        def work() -> None:
            try:
                outcome.append(_Outcome(function()))
            except BaseException as error:
                outcome.append(_Outcome(error=error))
            if self.program.process.is_alive:
                on_done()

        self._function = self._waits_for = work
        self.resume(work)
        return outcome

    def _interrupt_with(self, interrupt: BaseException) -> None:
        if self._function is not None:
            self.interrupt(interrupt)

    def end(self) -> None:
        """Terminate the thread, interrupting its current function."""
        while self._function is not None:
            self._interrupt_with(_Killed())
        self._thread_may_run.release()
        self._world_may_run.acquire()


def calling_task() -> asyncio.Task[Any] | None:
    """Return the task that is making the current call, either directly or through a thread."""
    owner = current_owner()
    return owner.task if isinstance(owner, ProgramThread) else asyncio.current_task()


class _TaskThread:
    """The lazily started thread for a task's synchronous calls."""

    def __init__(self, program: Program) -> None:
        self._program = program
        self._thread: ProgramThread | None = None

    @property
    def thread(self) -> ProgramThread:
        if self._thread is None:
            self._thread = self._program.new_thread()
        return self._thread


_task_thread: Final[ContextVar[_TaskThread | None]] = ContextVar("own_thread", default=None)


def use_threads_of(program: Program) -> None:
    """Give this task, and the tasks that it starts, a dedicated thread for synchronous calls."""
    _task_thread.set(_TaskThread(program))


def call_on_thread(function: Callable[[], _T]) -> Coroutine[Any, Any, _T]:
    """Return a coroutine that calls `function` on this task's thread, or on another if that is busy."""
    task_thread = _task_thread.get()
    assert task_thread is not None
    return (
        task_thread.thread.program.run(function)
        if task_thread.thread.is_busy
        else task_thread.thread.call(function)
    )


class SyncAdapter:
    """Gives a synchronous object the asyncio interface, by running its calls on the task's thread.

    Asyncio-only methods, such as `guard`, are forwarded to the underlying asyncio object.
    """

    def __init__(self, program: Program, kind: Callable[..., object], *args: Any, **options: Any) -> None:
        self._object: SyncHandle = getattr(raftcoord, kind.__name__)(*args, client=program.client, **options)
        self._aio = self._object._aio

    def __repr__(self) -> str:
        return repr(self._object)

    def __getattr__(self, name: str) -> Any:
        method = getattr(type(self._aio), name, None)
        if inspect.iscoroutinefunction(inspect.unwrap(method)) if callable(method) else False:
            function = getattr(self._object, name)

            def call(*args: Any, **options: Any) -> Any:
                return call_on_thread(functools.partial(function, *args, **options))

            return call
        task_thread = _task_thread.get()
        if isinstance(method, property) and task_thread is not None and not task_thread.thread.is_busy:
            return task_thread.thread.call_nonblocking(lambda: getattr(self._object, name))
        return getattr(self._aio, name)
