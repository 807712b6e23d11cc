"""Loggers for code that may run on the event loop of the synchronous objects.

A log handler belongs to the user. It may use the client, or hold a lock while its thread waits for the
client. On that event loop, it would then wait for ever.

Invariants:
  1. No record of these loggers is handled on a thread that `defer_handlers_on` names. Another thread handles
     it soon, and in order.
  2. Handlers get what replicas and other programs say as `protocol/sanitize.py` shows it.
"""

from __future__ import annotations

import atexit
import logging
import queue
import threading
from typing import Final

from raftcoord.client import forking
from raftcoord.protocol.sanitize import escape_controls

_FLUSH_TIMEOUT_S: Final = 1.0  # how long an exit waits for a handler


class _DeferredLogFilter:
    """Records that wait for the thread that handles them."""

    def __init__(self) -> None:
        self.loop_threads: set[int] = set()  # the threads that handle none themselves
        self._reset()
        forking.call_in_child(self._reset)
        atexit.register(self._finish)  # runs after the clients were closed, and before `logging` ends

    def _reset(self) -> None:
        self.loop_threads.clear()
        self._records: queue.SimpleQueue[logging.LogRecord | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None
        self._is_finishing = False

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether the present thread handles a record; if not, hand it over."""
        if isinstance(record.args, tuple):  # the message stays: tools find equal ones by it
            record.args = tuple(_sanitize(argument) for argument in record.args)
        if threading.get_ident() not in self.loop_threads:
            return True
        self._records.put(record)
        if self._thread is None and not self._is_finishing:
            self._thread = threading.Thread(target=self._handle_all, name="raftcoord-logs", daemon=True)
            try:
                self._thread.start()
            except RuntimeError:  # the interpreter exits: `_finish` handles them
                self._thread = None
        return False

    def _handle_all(self) -> None:
        while (record := self._records.get()) is not None:
            try:
                logging.getLogger(record.name).handle(record)
            except BaseException:  # a handler that exits or fails must not cost later records
                continue

    def _finish(self) -> None:
        self._is_finishing = True
        self._records.put(None)
        if self._thread is not None:
            self._thread.join(_FLUSH_TIMEOUT_S)
        if self._thread is None or not self._thread.is_alive():
            self._records.put(None)
            self._handle_all()


class _SanitizedArgument(str):
    """An argument without what a terminal obeys. Its `repr`, which escapes by itself, stays as it was."""

    def __new__(cls, argument: object) -> _SanitizedArgument:
        return super().__new__(cls, escape_controls(str(argument)))

    def __init__(self, argument: object) -> None:
        self._repr = repr(argument)

    def __repr__(self) -> str:
        return self._repr


def _sanitize(argument: object) -> object:
    """Return an argument of a message as handlers may have it."""
    return _SanitizedArgument(argument) if isinstance(argument, str | BaseException) else argument


_log_filter: Final = _DeferredLogFilter()


def get_logger(name: str) -> logging.Logger:
    """Return the logger with this name; see the invariants."""
    logger = logging.getLogger(name)
    logger.addFilter(_log_filter)  # does nothing if it has it
    return logger


def defer_handlers_on(thread_id: int) -> None:
    """Run no log handlers on this thread, until `allow_handlers_on`."""
    _log_filter.loop_threads.add(thread_id)


def allow_handlers_on(thread_id: int) -> None:
    """Undo `defer_handlers_on`."""
    _log_filter.loop_threads.discard(thread_id)
