"""Stops a task's time limits while Celery's own calls for that task wait for the cluster.

A limit that interrupted a retry, the next step of a chain or a result would fail the task and acknowledge its
message, and so lose the rest of the workflow. Celery has no hook for its limits, so this module wraps the
methods that enforce them in the prefork and gevent pools. The other pools have no limits.

Invariants:
  1. Time in Celery's own calls does not count: those before and after the task's function, and `retry` and
     `replace`. All other time counts, including the calls that the task's function makes itself.
  2. Only the task writes its clock. The process or greenlet that enforces the limits only reads it.
"""

import contextlib
import functools
import math
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from types import FrameType
from typing import Any, Final, TypeVar

from raftcoord.brokers.internals import check_names
from raftcoord.celery.patching import wrap
from raftcoord.fork_guard import importing

_RECHECK_S: Final = 0.25  # how often a postponed limit is checked again
_STARTED_AT, _STOPPED_S = (
    0,
    1,
)  # a clock's fields: its task's start, and its time stopped (infinite while it is)
_TRACER: Final = ("celery.app.trace", "trace_task")
_OWN_METHODS: Final = frozenset({("celery.app.task", "retry"), ("celery.app.task", "replace")})
_OWN_STEPS: Final = frozenset({"on_error", "store_result", "state"})  # called by the tracer
_IF_CHANGED: Final = "a time limit or a lost lock may interrupt a task's retry, chain or result"

_T = TypeVar("_T")

_clock: Final[ContextVar[Any]] = ContextVar("raftcoord_task_clock", default=None)


# In the task


def exempt(call: Callable[[], _T]) -> _T:
    """Make a call to the cluster. If it is one of Celery's own, stop the task's clock meanwhile."""
    clock = _clock.get()
    if clock is None or clock[_STOPPED_S] == math.inf or (task_started_at := _start_if_own_call()) is None:
        return call()
    stopped_s = clock[_STOPPED_S] if clock[_STARTED_AT] == task_started_at else 0.0
    clock[_STOPPED_S], clock[_STARTED_AT] = math.inf, task_started_at
    stopped_at = time.monotonic()
    try:
        return call()
    finally:
        clock[_STOPPED_S] = stopped_s + time.monotonic() - stopped_at


@contextlib.contextmanager
def enforced() -> Iterator[None]:
    """Apply the limits to application code that an exempt call runs, such as an errback."""
    clock = _clock.get()
    if clock is None or clock[_STOPPED_S] != math.inf:
        yield
        return
    clock[_STOPPED_S] = time.monotonic() - clock[_STARTED_AT]  # a full limit, counted from now
    try:
        yield
    finally:
        clock[_STOPPED_S] = math.inf


def is_own_call() -> bool:
    """Return whether the caller is one of Celery's own calls for the running task."""
    return _start_if_own_call() is not None


def _start_if_own_call() -> float | None:
    """Return when the running task started, if the caller is one of Celery's own calls (invariant 1).

    Celery's tracer runs the task's function and everything around it, with no signal in between.
    """
    frames = []
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        frames.append(frame)
        frame = frame.f_back
    names = [(frame.f_globals.get("__name__", ""), frame.f_code.co_name) for frame in frames]
    for index in reversed(range(1, len(frames))):  # outermost first: a task may run others eagerly
        if names[index] == _TRACER and "time_start" in (tracer := frames[index].f_locals):
            module, step = names[index - 1]
            is_own = (
                tracer["state"] is not None  # the function has ended
                or (module.startswith("celery.") and step in _OWN_STEPS)
                or not _OWN_METHODS.isdisjoint(names[:index])
            )
            return tracer["time_start"] if is_own else None
    return None


def adopt_clock() -> None:
    """In a new pool process, use the clock that its parent shares with it."""
    with importing():
        from billiard import current_process

    _clock.set(getattr(current_process(), "raftcoord_clock", None))


# In the worker


@functools.cache
def install() -> None:
    """Patch this process's pools, once. Only a task that calls raftcoord ever stops its clock."""
    with importing():
        from billiard.pool import Pool, TimeoutHandler
        from celery.concurrency.asynpool import AsynPool

    check_names(
        _IF_CHANGED,
        "celery.app.trace build_tracer.<locals>.trace_task time_start state on_error store_result",
        "celery.app.task Task retry replace",
        "celery.utils.dispatch.signal Signal.send",  # for `outages.py`
        "celery.concurrency.asynpool AsynPool _cache on_timeout_set",
        "billiard.pool Pool _ctx",
        "billiard.pool TimeoutHandler _process_by_pid _worker_pid _time_accepted _timeout _soft_timeout",
    )
    wrap(Pool, "WorkerProcess", _create_process)
    wrap(TimeoutHandler, "on_soft_timeout", _on_soft_timeout)
    wrap(TimeoutHandler, "on_hard_timeout", _on_hard_timeout)
    wrap(AsynPool, "_on_hard_timeout", _on_hard_timer)
    if "gevent" in sys.modules:
        with importing():
            from celery.concurrency import gevent

        check_names(_IF_CHANGED, "gevent.timeout Timeout.start _on_expiration timer")
        limit = _gevent_limit(gevent.Timeout)
        gevent.apply_timeout = functools.partial(_apply_with_limit, limit, gevent.apply_timeout)


def _has_time_left(clock: Any, accepted_at: float, limit_s: float) -> bool:
    """Return whether a limit that has passed must be postponed, because the task's clock was stopped."""
    is_same_task = clock[_STARTED_AT] >= accepted_at
    return bool(is_same_task and time.monotonic() < accepted_at + limit_s + clock[_STOPPED_S])


def _create_process(create: Callable[..., Any], pool: Any, worker: Any) -> Any:
    process = create(pool, worker)
    process.raftcoord_clock = pool._ctx.RawArray("d", 2)  # shared memory, also with a spawned process
    return process


def _is_postponed(handler: Any, job: Any, limit_s: float | None) -> bool:
    process, _ = handler._process_by_pid(job._worker_pid)
    clock = getattr(process, "raftcoord_clock", None)
    return clock is not None and limit_s is not None and _has_time_left(clock, job._time_accepted, limit_s)


def _on_soft_timeout(interrupt: Callable[..., Any], handler: Any, job: Any) -> None:
    def interrupt_later() -> None:  # the pool signals a soft limit only once
        while not job.ready() and _is_postponed(handler, job, job._soft_timeout):
            time.sleep(_RECHECK_S)
        if not job.ready():
            interrupt(handler, job)

    if _is_postponed(handler, job, job._soft_timeout):
        threading.Thread(target=interrupt_later, name="raftcoord-soft-limit", daemon=True).start()
    else:
        interrupt(handler, job)


def _on_hard_timeout(kill: Callable[..., Any], handler: Any, job: Any) -> None:
    if not _is_postponed(handler, job, job._timeout):  # otherwise its thread or `_on_hard_timer` tries again
        kill(handler, job)


def _on_hard_timer(on_timer: Callable[..., Any], pool: Any, job_id: int) -> None:
    on_timer(pool, job_id)
    if (job := pool._cache.get(job_id)) is not None and not job.ready():
        pool.on_timeout_set(job, None, _RECHECK_S)


def _apply_with_limit(
    limit: Any, apply: Callable[..., Any], *args: Any, timeout: float, timeout_callback: Any, **kwargs: Any
) -> Any:
    """Call `apply_timeout` with our limit inside it, so that Celery still handles every `gevent.Timeout`."""
    with importing():
        from celery.concurrency.base import apply_target

    def run(*arguments: Any, **options: Any) -> Any:
        with limit(timeout):
            return apply_target(*arguments, **options)

    def report(is_soft: bool, _: None) -> Any:
        return timeout_callback(is_soft, timeout)

    return apply(*args, timeout=None, timeout_callback=report, apply_target=run, **kwargs)


def _gevent_limit(timeout_class: Any) -> Any:
    """Return a `gevent.Timeout` class that gives its greenlet a clock, and respects it."""

    class Limit(timeout_class):
        def __init__(self, limit_s: float) -> None:
            super().__init__(limit_s)
            clock = [0.0, 0.0]
            _clock.set(clock)
            self._is_postponed = functools.partial(_has_time_left, clock, time.monotonic(), limit_s)

        def _on_expiration(self, greenlet: Any, error: BaseException) -> None:
            if self._is_postponed():
                self.close()
                super().__init__(_RECHECK_S)
                self.timer.start(self._on_expiration, greenlet, error)
            else:
                super()._on_expiration(greenlet, error)

    return Limit
