"""Decides which of Celery's writes may use the reserve above the store's quota.

Invariants:
  1. A result, chord part or message that a worker writes for a task is never rejected for lack of space. The
     write uses the reserve, and then waits. The task's message stays claimed meanwhile.
  2. The main loop leaves its writes to another thread (`main_loop.py`). A write that it still makes itself,
     in a user's signal handler, stops waiting at shutdown.
  3. Other publishers get `BrokerFull`, so new work cannot exhaust the reserve.
"""

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from enum import Enum, auto
from typing import Any, Final

from celery._state import _task_stack
from kombu.exceptions import OperationalError

from raftcoord import StoreFull
from raftcoord.brokers.quota import using_reserve
from raftcoord.celery.control import is_control_exchange
from raftcoord.client.process import forking
from raftcoord.fork_guard import importing


class _Role(Enum):
    """What a worker's thread does while it runs no task."""

    MAIN_LOOP = auto()
    FINISHING_TASK = auto()


_role: Final[ContextVar[_Role | None]] = ContextVar("raftcoord_role", default=None)
_finishing_backend: Final[ContextVar[Any]] = ContextVar("raftcoord_finishing_backend", default=None)


def _forget_role() -> None:
    _role.set(None)


forking.call_in_child(_forget_role)  # the main loop forks the replacement for a pool process


class BrokerFull(StoreFull, OperationalError):
    """A `StoreFull` that applications also catch as kombu's `OperationalError`."""


def mark_main_loop(**_: object) -> None:
    """Record that the current thread runs a worker's main loop."""
    _role.set(_Role.MAIN_LOOP)


@contextlib.contextmanager
def _in_role(role: _Role) -> Iterator[None]:
    token = _role.set(role)
    try:
        yield
    finally:
        _role.reset(token)


def as_main_loop() -> contextlib.AbstractContextManager[None]:
    """Treat this block as part of a worker's main loop, whichever thread runs it."""
    return _in_role(_Role.MAIN_LOOP)


@contextlib.contextmanager
def finishing_task(backend: Any = None) -> Iterator[None]:
    """Treat this block as part of an accepted task with this backend, although Celery has no current task."""
    token = _finishing_backend.set(backend)
    try:
        with _in_role(_Role.FINISHING_TASK):
            yield
    finally:
        _finishing_backend.reset(token)


def accepted_task() -> Any:
    """Return the task that the current thread runs for a worker, or None."""
    for task in _task_stack.stack:  # a task may call others, directly or eagerly
        if not (task.request.called_directly or task.request.is_eager):
            return task
    return None


def finishing_backend() -> Any:
    """Return the backend that was passed to `finishing_task`, or None."""
    return _finishing_backend.get()


def is_in_task() -> bool:
    """Return whether the current thread runs or finishes a task that a worker has accepted."""
    return accepted_task() is not None or _role.get() is _Role.FINISHING_TASK


def is_main_loop() -> bool:
    """Return whether the current thread runs a worker's main loop, and not a task of the solo pool."""
    return _role.get() is _Role.MAIN_LOOP and not is_in_task()


def is_in_worker() -> bool:
    """Return whether the current thread runs a task for a worker, or a worker's main loop."""
    return _role.get() is not None or is_in_task()


def is_stopping() -> bool:
    """Return whether this process's worker was told to shut down."""
    with importing():
        from celery.worker import state  # producers need not import Celery's worker

    # A flag holds the exit code once it is set, which may be 0.
    return any(flag is not None and flag is not False for flag in (state.should_stop, state.should_terminate))


class _RaiseBrokerFull:
    """A context manager that re-raises `StoreFull` as `BrokerFull`."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, StoreFull) and not isinstance(error, BrokerFull):
            raise BrokerFull(*error.args) from error


@contextlib.contextmanager
def task_writes() -> Iterator[None]:
    """Apply the quota rules for tasks and results to the writes in this block."""
    with _RaiseBrokerFull():
        if is_in_task():
            with using_reserve(should_wait=lambda: True):
                yield
        elif is_main_loop():
            with _waiting_until_shutdown():
                yield
        else:
            yield


@contextlib.contextmanager
def _waiting_until_shutdown() -> Iterator[None]:
    with importing():
        from celery.worker import state

    try:
        with using_reserve(should_wait=lambda: not is_stopping()):
            yield
    except StoreFull:
        state.maybe_shutdown()
        raise


@contextlib.contextmanager
def control_writes() -> Iterator[None]:
    """Let declarations and remote control messages use the reserve. They never wait for free space."""
    with _RaiseBrokerFull(), using_reserve():
        yield


def message_writes(exchange: str, *, is_task: bool) -> contextlib.AbstractContextManager[None]:
    """Return the quota rules for a message to this exchange."""
    if is_control_exchange(exchange):
        return control_writes()
    uses_reserve = is_in_worker() if is_task else is_in_task()
    return task_writes() if uses_reserve else _RaiseBrokerFull()
