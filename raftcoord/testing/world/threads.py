"""Threads, locks and sleeps in simulated time, for code that uses `threading` and knows nothing of the world.

Each simulated thread is a real one that runs only while the world stands still: until it waits for something.

Invariants:
  1. Of the world and all threads, one runs at a time: a seed still decides everything.
  2. Of a process that was killed, no thread runs any more, not even what would clean up.
  3. Processes share what modules hold, but not the locks in there: each has its own state of a lock that was
     made while no process ran.
"""

from __future__ import annotations

import sys
import threading
import types
from _thread import allocate_lock, get_ident, start_new_thread
from asyncio import events
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from raftcoord.testing.world.process import Process, ProcessLoop


class ThreadGate:
    """Gives a real thread its turns."""

    def __init__(self, process: Process) -> None:
        self.process = process
        self._waits_for: object = self  # until it is given its first work
        self._thread_may_run, self._world_may_run = allocate_lock(), allocate_lock()
        self._thread_may_run.acquire()
        self._world_may_run.acquire()

    def wait(self, end: object) -> None:
        """On the thread: let the world go on until this end has come."""
        self._waits_for = end
        self._world_may_run.release()
        self._thread_may_run.acquire()

    def resume(self, end: object) -> None:
        """In the world: run the thread until it waits again, if it still waits for this."""
        if self._waits_for is end:
            self._waits_for = None
            self._thread_may_run.release()
            self._world_may_run.acquire()


_gates: Final[dict[int, ThreadGate]] = {}  # by thread


def current_gate() -> ThreadGate | None:
    """Return the turns of the simulated thread that calls this; None if it is none."""
    return _gates.get(get_ident())


def register_gate(gate: ThreadGate) -> None:
    """Make this thread a simulated one."""
    _gates[get_ident()] = gate


def unregister_gate() -> None:
    """Make this thread a real one again: its number will be used by others."""
    _gates.pop(get_ident(), None)


def current_process() -> Process | None:
    """Return the simulated process whose code calls this; None if it is none."""
    gate = _gates.get(get_ident())
    if gate is not None:
        return gate.process
    running = events._get_running_loop()
    return running._process if isinstance(running, ProcessLoop) else None


class SimThread(ThreadGate):
    """Runs one function, for whoever starts a thread."""

    def __init__(self, process: Process, function: Callable[[], object]) -> None:
        super().__init__(process)
        self._function = function
        self.is_done = False
        self._joining: list[tuple[ThreadGate, object]] = []

    def start(self) -> None:
        """Start soon."""
        start_new_thread(self._run, ())
        self.process.loop.call_soon(self.resume, self)

    def _run(self) -> None:
        self._thread_may_run.acquire()
        register_gate(self)
        try:
            self._function()
        finally:
            self.is_done = True
            for gate, end in self._joining:
                gate.process.loop.call_soon(gate.resume, end)
            unregister_gate()
            self._world_may_run.release()

    def join(self, timeout_s: float | None) -> None:
        """Let the calling thread wait until this one has ended."""
        if not self.is_done:
            pause(timeout_s, lambda gate, end: self._joining.append((gate, end)))


def pause(
    timeout_s: float | None, register: Callable[[ThreadGate, object], object] = lambda gate, end: None
) -> None:
    """Let the calling thread wait in simulated time.

    Args:
        timeout_s: for how long at most; None for ever.
        register: is given the turns of the thread, and for what it waits; something may end that earlier.
    """
    gate = current_gate()
    if gate is None:
        raise RuntimeError(
            "code of an event loop waits for a thread, which would stop the whole loop: use what asyncio has "
            "for that, or `await asyncio.to_thread(...)`"
        )
    end = object()
    register(gate, end)
    if timeout_s is None:
        gate.wait(end)
        return
    timer = gate.process.loop.call_later(max(timeout_s, 0), gate.resume, end)
    gate.wait(end)
    timer.cancel()


def sleep(seconds: float) -> None:
    """Sleep in simulated time. An event loop stands still meanwhile."""
    if seconds < 0:
        raise ValueError("sleep length must be non-negative")
    process = current_process()
    assert process is not None
    if current_gate() is None:
        process.clock.elapsed_s += seconds
    else:
        pause(seconds)


class _LockState:
    """A lock as one process sees it."""

    __slots__ = ("count", "lock", "owner", "waiting")

    def __init__(self) -> None:
        self.lock = allocate_lock()
        self.waiting: deque[tuple[ThreadGate, object]] = deque()
        self.owner, self.count = 0, 0  # of a re-entrant one

    def acquire(self, blocking: bool, timeout: float) -> bool:
        if self.lock.acquire(False):
            return True
        if not blocking:
            return False
        process = current_process()
        if process is None:
            return self.lock.acquire(True, timeout)
        deadline = None if timeout < 0 else process.clock.now() + timeout
        while not self.lock.acquire(False):
            left_s = None if deadline is None else deadline - process.clock.now()
            if left_s is not None and left_s <= 0:
                return False
            pause(left_s, lambda gate, end: self.waiting.append((gate, end)))
        return True

    def release(self) -> None:
        self.lock.release()
        while self.waiting:
            gate, end = self.waiting.popleft()
            if gate._waits_for is end:  # else it has given up
                gate.process.loop.call_soon(gate.resume, end)
                break


class Lock:
    """Takes the place of `threading.Lock`."""

    __slots__ = ("__weakref__", "_default_state", "_is_shared", "_process_states")

    def __init__(self) -> None:
        self._default_state = _LockState()
        self._is_shared = current_process() is not None
        self._process_states: dict[Process, _LockState] = {}

    def __repr__(self) -> str:
        return f"<{'locked' if self.locked() else 'unlocked'} simulated {type(self).__name__}>"

    def _current_state(self) -> _LockState:
        if self._is_shared:
            return self._default_state
        process = current_process()
        if process is None:
            return self._default_state
        state = self._process_states.get(process)
        if state is None:
            state = self._process_states[process] = _LockState()
        return state

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if timeout != -1 and (not blocking or timeout < 0):
            raise ValueError("a timeout must be positive, and goes with a blocking call only")
        return self._current_state().acquire(blocking, timeout)

    def release(self) -> None:
        self._current_state().release()

    def locked(self) -> bool:
        return self._current_state().lock.locked()

    def __enter__(self) -> bool:
        return self._current_state().acquire(True, -1)

    def __exit__(self, *error: object) -> None:
        self._current_state().release()

    def _at_fork_reinit(self) -> None:
        self._default_state, self._process_states = _LockState(), {}


class RLock(Lock):
    """Takes the place of `threading.RLock`."""

    __slots__ = ()

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        state, me = self._current_state(), get_ident()
        if state.owner == me:
            state.count += 1
            return True
        if not state.acquire(blocking, timeout):
            return False
        state.owner, state.count = me, 1
        return True

    def release(self) -> None:
        state = self._current_state()
        if state.owner != get_ident():
            raise RuntimeError("cannot release un-acquired lock")
        state.count -= 1
        if not state.count:
            state.owner = 0
            state.release()

    __enter__ = acquire

    def __exit__(self, *error: object) -> None:
        self.release()

    # What `threading.Condition` needs.

    def _is_owned(self) -> bool:
        return self._current_state().owner == get_ident()

    def _release_save(self) -> int:
        state = self._current_state()
        count, state.owner, state.count = state.count, 0, 0
        state.release()
        return count

    def _acquire_restore(self, count: int) -> None:
        state = self._current_state()
        state.acquire(True, -1)
        state.owner, state.count = get_ident(), count


# Methods of `threading.Thread`. Threads that no simulated process starts are real ones.

_real: Final = types.SimpleNamespace(
    start=threading.Thread.start, join=threading.Thread.join, is_alive=threading.Thread.is_alive
)
_KEY: Final = "_simulated"


def start(thread: Any) -> None:
    """See `Thread.start`."""
    process = current_process()
    if process is None:
        _real.start(thread)
        return
    if _KEY in vars(thread):
        raise RuntimeError("threads can only be started once")
    vars(thread)[_KEY] = simulated = SimThread(process, lambda: run_as(thread))
    simulated.start()


def run_as(thread: Any) -> None:
    """Run a `Thread` on this thread."""
    me = get_ident()
    thread._ident = me
    thread._started.set()
    active: dict[int, Any] = threading._active  # type: ignore[attr-defined]
    active[me] = thread
    try:
        thread.run()
    except SystemExit:
        pass
    except BaseException:
        threading.excepthook(threading.ExceptHookArgs((*sys.exc_info(), thread)))
    finally:
        active.pop(me, None)


def join(thread: Any, timeout: float | None = None) -> None:
    """See `Thread.join`."""
    simulated: SimThread | None = vars(thread).get(_KEY)
    if simulated is None:
        _real.join(thread, timeout)
    elif simulated is current_gate():
        raise RuntimeError("cannot join current thread")
    else:
        simulated.join(timeout)


def is_alive(thread: Any) -> bool:
    """See `Thread.is_alive`."""
    simulated: SimThread | None = vars(thread).get(_KEY)
    alive: bool = _real.is_alive(thread) if simulated is None else not simulated.is_done
    return alive
