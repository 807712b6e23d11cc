"""Support for gevent, under whose monkey patching a greenlet behaves as a thread does.

The loop thread stays a native thread, so sessions are renewed even while a greenlet hogs the CPU. uvloop does
its sockets and DNS lookups in C, where the patch does not reach them. Everything else that is normally a
thread is a greenlet: callers, callbacks and log handlers.

Invariants:
  1. Only this module knows about gevent. It never imports gevent first, and checks for the patch on each use,
     because the patch may come after the import, or after the first call.
  2. The loop thread neither waits on nor signals a patched primitive. It uses `latch`, `notify` or a native
     lock.
  3. A greenlet waits without blocking its hub. The hub itself (in a signal handler, for example) and a thread
     without a hub block, which is safe because the loop thread needs no hub.
  4. We keep a hub running while a result or a callback is expected, and no longer. Otherwise the hub would
     raise `LoopExit`, or `gevent.wait()` would never return.
  5. A lock that may be older than the patch is native. If its holder may switch, it is taken with
     `when_free`.
"""

import _thread
import contextlib
import functools
import queue
import sys
import threading
import weakref
from collections import deque
from collections.abc import Callable
from contextvars import Context
from typing import Any, Final, Protocol

from raftcoord.client.process import forking

_POLL_S: Final = 0.005  # how often a greenlet checks whether a native lock is free


def _has_patched(module: str) -> bool:
    check = getattr(sys.modules.get("gevent.monkey"), "is_module_patched", None)  # None during its import
    return check is not None and bool(check(module))


def has_green_threads() -> bool:
    """Whether gevent has replaced threads with greenlets."""
    return _has_patched("threading")


def is_active() -> bool:
    """Whether the application runs on greenlets. This includes `patch_all(thread=False)`."""
    return (
        "gevent.monkey" in sys.modules
        and sys.platform != "win32"
        and (_has_patched("threading") or _has_patched("socket"))
    )


def check_supported() -> None:
    """Raise RuntimeError under eventlet, and under gevent on Windows, where the loop uses patched sockets."""
    is_eventlet = getattr(sys.modules.get("eventlet.patcher"), "is_monkey_patched", None)
    if is_eventlet is not None and is_eventlet("thread"):
        name, advice = "eventlet", "use gevent or threads, for example gunicorn -k gevent or celery -P gevent"
    elif has_green_threads() and not is_active():
        name, advice = "gevent", "on Windows, use threads instead, for example celery -P threads"
    else:
        return
    raise RuntimeError(f"raftcoord needs native threads, but {name} has monkey-patched them: {advice}")


def _gevent() -> Any:
    return sys.modules["gevent"]


# Native primitives


def _original(module: Any, name: str) -> Any:
    """Return an attribute of a standard module, as it was before gevent patched it."""
    if _has_patched(module.__name__):
        return _gevent().monkey.get_original(module.__name__, name)
    return getattr(module, name)


native_ident: Final[Callable[[], int]] = _original(_thread, "get_ident")  # unchanged by a late patch
_allocate_lock: Final[Callable[[], threading.Lock]] = _original(_thread, "allocate_lock")
_early_threads: Final[weakref.WeakSet[threading.Thread]] = weakref.WeakSet()  # started before any patch


def native_lock() -> threading.Lock:
    """Return a lock that blocks the whole native thread, including its hub."""
    return _allocate_lock() if has_green_threads() else threading.Lock()


def native_rlock() -> threading.RLock:
    """Return a reentrant lock that excludes other native threads, but not other greenlets."""
    return _thread.RLock() if has_green_threads() else threading.RLock()


def native_queue() -> queue.SimpleQueue[Any]:
    """Return a queue for passing items between native threads."""
    return _original(queue, "SimpleQueue")()  # type: ignore[no-any-return]


def when_free(lock: threading.Lock) -> threading.Lock:
    """Return a native lock once no other greenlet holds it. Use as `with when_free(lock)` (invariant 5)."""
    while is_active() and lock.locked():
        _gevent().sleep(_POLL_S)
    return lock


class _NativeThread(threading.Thread):
    """An operating system thread, in a process where `Thread.start` would start a greenlet."""

    def start(self) -> None:
        self._running = _allocate_lock()
        self._running.acquire()
        _original(_thread, "start_new_thread")(self._main, ())

    def _main(self) -> None:
        try:
            threading.current_thread().name = self.name
            self.run()
        finally:
            if (hub := _gevent().hub._get_hub()) is not None:  # user code has used a patched function
                hub.destroy(destroy_loop=True)
            self._running.release()

    def join(self, timeout: float | None = None) -> None:
        if self._running.acquire(timeout=-1 if timeout is None else timeout):
            self._running.release()

    def is_alive(self) -> bool:
        return self._running.locked()


def native_thread(target: Callable[[], object], name: str) -> threading.Thread:
    """Return a native daemon thread that has not been started."""
    if has_green_threads():
        return _NativeThread(target=target, name=name, daemon=True)

    def run() -> None:
        target()
        # After a late patch, the thread has a new id. Register it, or `threading` raises KeyError at its end.
        threading.current_thread()

    thread = threading.Thread(target=run, name=name, daemon=True)
    _early_threads.add(thread)
    return thread


# Greenlets as threads


def current_thread() -> threading.Thread:
    """Return the object that identifies the calling thread or greenlet."""
    if "gevent.monkey" not in sys.modules or not is_active():
        return threading.current_thread()
    greenlet = _gevent().getcurrent()
    thread: threading.Thread | None
    if has_green_threads() or greenlet.parent is None:
        thread = threading.current_thread()
    elif (thread := vars(greenlet).get("_raftcoord_thread")) is None:
        # `threading` sees one thread here. If greenlets shared it as their owner, two could hold one RLock.
        thread = greenlet._raftcoord_thread = threading.Thread(name=f"greenlet-{id(greenlet):x}")
    if has_green_threads() or greenlet.parent is not None:
        vars(thread)["_raftcoord_greenlet"] = weakref.ref(greenlet)
    return thread


def is_alive(thread: threading.Thread) -> bool:
    """Whether a result of `current_thread` is still running. gevent's `is_alive` may switch, or be wrong."""
    reference = vars(thread).get("_raftcoord_greenlet")
    if reference is None:
        return has_green_threads() or thread.is_alive()  # no call since the patch: assume that it runs
    greenlet = reference()
    return greenlet is not None and not greenlet.dead


def silent_exit() -> SystemExit:
    """Return the exception that silently ends the calling thread or greenlet."""
    if not is_active() or _gevent().getcurrent().parent is None:
        return SystemExit()
    if has_green_threads() and not isinstance(threading.current_thread(), threading._DummyThread):
        return SystemExit()  # a `Thread` runs in this greenlet, and prints any other exception
    # gevent would pass a plain SystemExit on to the main greenlet.
    kind: type[SystemExit] = type("SilentExit", (SystemExit, _gevent().GreenletExit), {})
    return kind()


def inherit_context(make: Callable[[], Context | None]) -> None:
    """Start new greenlets in the context that `make` returns to their parent. gevent passes on none."""
    if is_active():
        _gevent().Greenlet.add_spawn_callback(_spawn_callback(make))  # ignores a duplicate


@functools.cache
def _spawn_callback(make: Callable[[], Context | None]) -> Callable[[Any], None]:
    def set_context(greenlet: Any) -> None:
        if greenlet.gr_context is None:  # keep an explicit context
            greenlet.gr_context = make()

    return set_context


# Waking greenlets from the loop thread


class _Mailbox:
    """Runs functions from any thread in one hub. Unless noted, use it only on that hub's thread."""

    main: _Mailbox | None = None  # the main thread's mailbox, if threads are greenlets
    expects_callbacks = False

    def __init__(self, hub: Any) -> None:
        self.hub, self.generation = hub, forking.current_generation()
        self._functions: deque[Callable[[], object]] = deque()
        self._expected = 0
        self._watcher = hub.loop.async_(ref=False)
        self._watcher.start(self._run)

    def expect(self, change: int) -> None:
        """Change the number of results that the hub is waiting for (invariant 4)."""
        self._expected += change
        self._watcher.ref = self._expected > 0 or (self is _Mailbox.main and _Mailbox.expects_callbacks)

    def post(self, function: Callable[[], object]) -> None:
        """From any thread, schedule a function that does not block."""
        self._functions.append(function)
        with contextlib.suppress(ValueError):  # the application has destroyed the hub
            self._watcher.send()

    def _run(self) -> None:
        if self.generation != forking.current_generation():  # unlike threads, a hub survives a fork
            self._watcher.stop()
            return
        try:
            for _ in range(len(self._functions)):  # no more, so that sockets and timers get their turn
                self._functions.popleft()()
        finally:
            if self._functions:
                self._watcher.send()

    def abandon(self) -> None:
        """Stop, in a forked child. The greenlets that wait for the parent's calls never resume there."""
        if self.hub.loop is not None:
            self._watcher.stop()
            self.hub.loop.reinit()  # gevent misses a fork in C, and the parent would receive our wake-ups


def _own_mailbox() -> _Mailbox | None:
    """Return the mailbox of the caller's hub. Return None without gevent, or on a thread that has no hub."""
    if not is_active():
        return None
    hubs = _gevent().hub
    is_main = has_green_threads() and native_ident() == hubs.MAIN_THREAD_IDENT
    hub = hubs.get_hub() if is_main else hubs._get_hub()
    if hub is None:
        return None
    mailbox: _Mailbox | None = vars(hub).get("_raftcoord_mailbox")
    if mailbox is None or mailbox.generation != forking.current_generation():
        mailbox = hub._raftcoord_mailbox = _Mailbox(hub)
    if is_main and _Mailbox.main is not mailbox:
        _Mailbox.main = mailbox
        mailbox.expect(0)
        _complete_late_patch()
    return mailbox


def _complete_late_patch() -> None:
    """Repair what gevent gets wrong if our threads were already running when it patched."""
    # gevent's fork handler fails on a native thread that `threading` lists.
    active: dict[int, threading.Thread] = threading._active  # type: ignore[attr-defined]
    for ident, thread in list(active.items()):
        if thread in _early_threads:
            active.pop(ident, None)
    # `ThreadPoolExecutor.submit` holds this lock across a switch. gevent skips it if there are other threads.
    pools: Any = sys.modules.get("concurrent.futures.thread")
    if isinstance(getattr(pools, "_global_shutdown_lock", None), type(_allocate_lock())):
        pools._global_shutdown_lock = threading.Lock()


def _after_fork() -> None:
    mailbox, _Mailbox.main = _Mailbox.main, None
    if mailbox is not None:
        mailbox.abandon()


forking.call_in_child(_after_fork)


class Latch(Protocol):
    """A one-time signal: one thread or greenlet waits in `acquire` until any thread calls `release`."""

    def acquire(self) -> object: ...

    def release(self) -> None: ...


class _GreenLatch:
    __slots__ = ("_mailbox", "_waiter")

    def __init__(self, mailbox: _Mailbox) -> None:
        self._mailbox, self._waiter = mailbox, _gevent().hub.Waiter(mailbox.hub)

    def acquire(self, timeout: float = -1) -> bool:
        """Wait for `release`. A timeout serves only to run signal handlers, which is the hub's job here."""
        self._mailbox.expect(1)
        try:
            self._waiter.get()
        finally:
            self._mailbox.expect(-1)
        return True

    def release(self) -> None:
        self._mailbox.post(lambda: self._waiter.switch(None))  # has no effect if the wait was interrupted


def latch(*, may_switch: bool = True) -> Latch:
    """Return a latch for the caller to wait on (invariant 3).

    Args:
        may_switch: whether other greenlets may run during the wait.
    """
    if may_switch and (mailbox := _own_mailbox()) and _gevent().getcurrent() is not mailbox.hub:
        return _GreenLatch(mailbox)
    lock = _allocate_lock()
    lock.acquire()
    return lock


def yield_to_others() -> None:
    """Let other greenlets run, if the caller is a greenlet that may switch (invariant 3)."""
    if is_active() and (mailbox := _own_mailbox()) and _gevent().getcurrent() is not mailbox.hub:
        _gevent().sleep(0)


def notifies_greenlet() -> bool:
    """Whether `notify` runs its function in a greenlet."""
    return _Mailbox.main is not None


def notify(function: Callable[[], object]) -> None:
    """From the loop thread, call a function that uses `threading`: in a new greenlet, or else directly."""
    if (mailbox := _Mailbox.main) is None:
        function()
    else:
        mailbox.post(lambda: _gevent().spawn_raw(function))


def expect_result() -> Callable[[], None]:
    """Keep the hub running until the returned function is called, through `notify` (invariant 4)."""
    mailbox = _own_mailbox()
    if mailbox is None or mailbox is not _Mailbox.main:
        return lambda: None
    mailbox.expect(1)
    return functools.partial(mailbox.expect, -1)


def expect_callbacks(*, is_expected: bool = True) -> None:
    """Keep the hub running, because a greenlet may wait for nothing but a callback (invariant 4)."""
    _Mailbox.expects_callbacks = is_expected
    own, main = _own_mailbox(), _Mailbox.main
    if main is not None and main is own:
        main.expect(0)
    elif main is not None:
        main.post(lambda: main.expect(0))
