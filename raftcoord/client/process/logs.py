"""Loggers for code that may run on the loop thread of the synchronous API.

Log handlers are user code. A handler may call the client, or need a lock that is held by a thread that waits
for the client. On the loop thread, either would deadlock.

Invariants:
  1. No record of these loggers is handled on a thread that was passed to `defer_handlers_on`. A helper thread
     handles such records promptly and in order.
  2. Text from replicas and other clients is escaped by `protocol/sanitize.py` before handlers see it.
"""

import asyncio
import atexit
import contextlib
import logging
from typing import Final

from raftcoord.client.process import forking, green
from raftcoord.client.process.user_code import SerialRunner
from raftcoord.protocol.sanitize import escape_controls

_FLUSH_TIMEOUT_S: Final = 1.0  # how long the process waits for a handler at exit


class _DeferredLogFilter:
    """A log filter that sanitizes arguments, and hands records from loop threads to a helper thread."""

    def __init__(self) -> None:
        self.loop_threads: set[int] = set()  # threads that must not run handlers
        self._reset()
        forking.call_in_child(self._reset)
        atexit.register(self._finish)  # runs after clients are closed, before `logging` shuts down

    def _reset(self) -> None:
        self.loop_threads.clear()
        self.runner = SerialRunner("raftcoord-logs")

    def filter(self, record: logging.LogRecord) -> bool:
        """Return True if this thread may handle `record`. Otherwise queue it for the helper thread."""
        is_on_loop = green.native_ident() in self.loop_threads
        if record.name == "asyncio" and not is_on_loop:  # a record of the application's own event loop
            return True
        if isinstance(record.args, tuple):  # keep the format string: log tools group records by it
            record.args = tuple(_sanitize(argument) for argument in record.args)
        if not is_on_loop:
            return True
        with contextlib.suppress(RuntimeError):  # the interpreter is exiting; `_finish` handles the records
            self.runner.put(lambda: _handle(record))
        return False

    def _finish(self) -> None:
        forking.notice_fork()
        self.runner.finish(_FLUSH_TIMEOUT_S)


def _handle(record: logging.LogRecord) -> None:
    with contextlib.suppress(BaseException):  # a handler that fails or exits must not drop later records
        logging.getLogger(record.name).handle(record)


class _SanitizedArgument(str):
    """A log argument with terminal control characters escaped. Keeps the original `repr`, which is safe."""

    def __new__(cls, argument: object) -> _SanitizedArgument:
        return super().__new__(cls, escape_controls(str(argument)))

    def __init__(self, argument: object) -> None:
        self._repr = repr(argument)

    def __repr__(self) -> str:
        return self._repr


def _sanitize(argument: object) -> object:
    """Escape a string or exception argument. Return other arguments unchanged."""
    return _SanitizedArgument(argument) if isinstance(argument, str | BaseException) else argument


_log_filter: Final = _DeferredLogFilter()
_warned: Final[set[str]] = set()


def get_logger(name: str) -> logging.Logger:
    """Return the named logger, with the filter that enforces this module's invariants."""
    logger = logging.getLogger(name)
    logger.addFilter(_log_filter)  # idempotent
    return logger


async def records_handled() -> None:
    """Wait until the helper thread has handled the records so far. Call this on the loop thread."""

    def notify() -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(handled.set)

    loop, handled = asyncio.get_running_loop(), asyncio.Event()
    with contextlib.suppress(RuntimeError):  # the interpreter is exiting, so the thread cannot start
        # A simulated loop defers no records, and must not wait for a real thread.
        if green.native_ident() in _log_filter.loop_threads and not _log_filter.runner.is_stopped:
            _log_filter.runner.put(notify)
            await handled.wait()


def defer_handlers_on(thread_id: int) -> None:
    """Keep log handlers from running on the given thread, until `allow_handlers_on`."""
    _log_filter.loop_threads.add(thread_id)


def allow_handlers_on(thread_id: int) -> None:
    """Let log handlers run on the given thread again."""
    _log_filter.loop_threads.discard(thread_id)


def warn_changed(name: str, effect: str) -> None:
    """Log, once per process, that a library's internal `name` is not what raftcoord expects."""
    if name not in _warned:
        _warned.add(name)  # first, because a log handler may call the client
        get_logger(__name__).warning(
            "library_changed name=%r text=%r", name, f"{effect}. Upgrade raftcoord, or downgrade the library"
        )
