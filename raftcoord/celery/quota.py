"""Decides which of Celery's writes may use the reserve above the store's quota.

Invariants:
  1. A result, chord part or message that a worker writes for a task is never rejected for lack of space. The
     write uses the reserve, and then waits. The task's message stays claimed meanwhile.
  2. A worker's main loop stops waiting at shutdown, without acknowledging the task.
  3. Other publishers get `BrokerFull`, so new work cannot exhaust the reserve.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Final

from celery._state import get_current_worker_task
from kombu.exceptions import OperationalError

from raftcoord import StoreFull
from raftcoord.brokers.quota import using_reserve

# The main loop writes for tasks that are revoked, expired, timed out or lost with their process.
_is_main_loop: Final = ContextVar("raftcoord_is_main_loop", default=False)


class BrokerFull(StoreFull, OperationalError):
    """A `StoreFull` that applications also catch as kombu's `OperationalError`."""


def mark_main_loop(**_: object) -> None:
    """Record that the current thread runs a worker's main loop."""
    _is_main_loop.set(True)


def _is_in_task() -> bool:
    task = get_current_worker_task()
    return task is not None and not task.request.is_eager


def is_in_worker() -> bool:
    """Return whether the current thread runs a task for a worker, or a worker's main loop."""
    return _is_in_task() or _is_main_loop.get()


@contextlib.contextmanager
def _raise_broker_full() -> Iterator[None]:
    try:
        yield
    except StoreFull as error:
        if isinstance(error, BrokerFull):
            raise
        raise BrokerFull(*error.args) from error


@contextlib.contextmanager
def task_writes() -> Iterator[None]:
    """Apply the quota rules for tasks and results to the writes in this block."""
    with _raise_broker_full():
        if _is_in_task():
            with using_reserve(should_wait=lambda: True):
                yield
        elif _is_main_loop.get():
            with _waiting_until_shutdown():
                yield
        else:
            yield


@contextlib.contextmanager
def _waiting_until_shutdown() -> Iterator[None]:
    from celery.worker import state  # producers need not import Celery's worker

    def is_running() -> bool:  # a flag holds the exit code once it is set, which may be 0
        return all(flag is None or flag is False for flag in (state.should_stop, state.should_terminate))

    try:
        with using_reserve(should_wait=is_running):
            yield
    except StoreFull:
        state.maybe_shutdown()
        raise


@contextlib.contextmanager
def control_writes() -> Iterator[None]:
    """Let declarations and remote control messages use the reserve. They never wait for free space."""
    with _raise_broker_full(), using_reserve():
        yield


def message_writes(exchange: str, *, is_task: bool) -> contextlib.AbstractContextManager[None]:
    """Return the quota rules for a message to this exchange."""
    if exchange.endswith(".pidbox"):
        return control_writes()
    return task_writes() if is_task or _is_in_task() else _raise_broker_full()
