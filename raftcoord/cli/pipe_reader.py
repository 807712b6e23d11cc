"""Tracks the process that reads stdout through a pipe: what it has consumed, and whether it is alive.

Only a pipe reveals this. Output to a file or a terminal counts as read immediately.
"""

import array
import asyncio
import contextlib
import os
import select
import signal
import stat
import sys
import threading
import time
from collections.abc import Coroutine, Iterator
from types import FrameType
from typing import Any, Final, TypeVar

from raftcoord.cli.output import echo_best_effort

with contextlib.suppress(ImportError):  # unavailable on Windows, where readers are not tracked
    import fcntl
    import termios

_T = TypeVar("_T")
_LAZY_READER_S: Final = 5.0  # a reader that is idle this long may be waiting for this process to exit
_WAITING_NOTICE: Final = (
    "raftcoord: waiting for the output pipe to be read, so that no item is lost. "
    "If its reader waits for this command to exit, redirect the output to a file"
)
_BACKOFF_MIN_S: Final = 0.00005  # polling, on systems that do not report an empty pipe
_BACKOFF_MAX_S: Final = 0.002
_POLL_TIMEOUT_S: Final = 0.1  # on systems that do: interval between checks of the other conditions


class PipeReader:
    """The reading end of stdout, as it was when this object was created.

    Args:
        is_patient: whether `wait_until_read` also waits for a reader that has never read anything.
    """

    def __init__(self, *, is_patient: bool = False) -> None:
        self._pipe = _stdout_pipe()
        self._is_patient = is_patient
        self._has_deadline = True
        self._is_lazy = False
        self._is_interrupted = False
        self._closed: asyncio.Future[None] | None = None
        if self._pipe is not None:
            # Resolve `_interrupt`'s lazy imports now: a signal handler cannot use one that it interrupts.
            _unread_bytes(self._pipe)

    @contextlib.contextmanager
    def interrupted_if_unread(self) -> Iterator[None]:
        """Defer Ctrl-C to the end of the block, unless the pipe holds unread output.

        The reader may consume an item between the write and the next poll. An interrupt at that point would
        requeue an item that was delivered.
        """
        previous_handler = signal.getsignal(signal.SIGINT)
        may_handle = (
            threading.current_thread() is threading.main_thread() and previous_handler is not signal.SIG_IGN
        )
        if self._pipe is None or not may_handle:
            yield
            return
        signal.signal(signal.SIGINT, self._interrupt)
        try:
            yield
        finally:
            signal.signal(signal.SIGINT, previous_handler)
        if self._is_interrupted:
            raise KeyboardInterrupt

    def _interrupt(self, _number: int, _frame: FrameType | None) -> None:
        self._is_interrupted = True
        if self._pipe is not None and _unread_bytes(self._pipe):
            raise KeyboardInterrupt

    def wait_until_read(self) -> None:
        """Block until the reader has drained the pipe.

        Some programs read only after this process exits. If the reader has never read anything after
        `_LAZY_READER_S`, this call gives up, and later calls return immediately. With `is_patient`, it prints
        a notice and keeps waiting.

        Raises:
            BrokenPipeError: the reader exited without reading everything.
            KeyboardInterrupt: Ctrl-C arrived during the write, and the output is still unread.
        """
        if self._pipe is None or self._is_lazy:
            return
        pause_s, deadline = _BACKOFF_MIN_S, time.monotonic() + _LAZY_READER_S
        with _shrink_to_one_page(self._pipe):
            while not _is_writable(self._pipe) or _unread_bytes(self._pipe):
                if self._is_interrupted:
                    raise KeyboardInterrupt
                if _has_no_reader(self._pipe, wait_ms=0):
                    raise BrokenPipeError
                if self._has_deadline and time.monotonic() > deadline:
                    self._has_deadline, self._is_lazy = False, not self._is_patient
                    if self._is_lazy:
                        return
                    echo_best_effort(_WAITING_NOTICE, sys.stderr)
                time.sleep(pause_s)
                pause_s = min(pause_s * 2, _BACKOFF_MAX_S)
        # macOS discards unread data when the reader exits, so an empty pipe counts only if the reader is
        # alive.
        if sys.platform == "darwin" and _has_no_reader(self._pipe, wait_ms=0):
            raise BrokenPipeError
        self._has_deadline = False

    async def run_while_open(self, coroutine: Coroutine[Any, Any, _T]) -> _T:
        """Await `coroutine` while the pipe has a reader. Always call this on the same event loop.

        Raises:
            BrokenPipeError: the reader exited; the coroutine was cancelled.
        """
        if self._pipe is None:
            return await coroutine
        if self._closed is None:
            self._closed = asyncio.get_running_loop().create_future()
            threading.Thread(
                target=self._wait_for_close, args=(self._pipe, self._closed), daemon=True
            ).start()
        task = asyncio.ensure_future(coroutine)
        try:
            await asyncio.wait((task, self._closed), return_when=asyncio.FIRST_COMPLETED)
            if task.done():
                return task.result()
            raise BrokenPipeError
        finally:
            if not task.done():
                task.cancel()
                await asyncio.wait((task,))

    @staticmethod
    def _wait_for_close(pipe: int, closed: asyncio.Future[None]) -> None:
        if _has_no_reader(pipe, wait_ms=None):
            with contextlib.suppress(RuntimeError):  # the event loop is already closed
                closed.get_loop().call_soon_threadsafe(closed.set_result, None)


def is_file_output() -> bool:
    """Return whether stdout is a file, or a device such as /dev/null, so that no reader can stop early."""
    try:
        mode = os.fstat(sys.stdout.fileno()).st_mode
        return stat.S_ISREG(mode) or (stat.S_ISCHR(mode) and not sys.stdout.isatty())
    except OSError, ValueError:  # stdout is closed, or is an in-memory stream
        return False


def _stdout_pipe() -> int | None:
    if sys.platform == "win32":
        return None
    try:
        descriptor = sys.stdout.fileno()
        return descriptor if stat.S_ISFIFO(os.fstat(descriptor).st_mode) else None
    except OSError, ValueError:  # stdout is closed, or is an in-memory stream
        return None


def _unread_bytes(pipe: int) -> int:
    """Return the number of unread bytes in the pipe. On macOS it is 0 once the reader has exited."""
    if sys.platform == "win32":
        return 0
    if sys.platform == "darwin":  # there, FIONREAD is always 0 on the write end
        return os.fstat(pipe).st_size
    count = array.array("i", [0])
    fcntl.ioctl(pipe, termios.FIONREAD, count)
    return count[0]


@contextlib.contextmanager
def _shrink_to_one_page(pipe: int) -> Iterator[None]:
    """Temporarily shrink the pipe to one page, so that Linux reports it as writable only when it is empty.

    The size is restored afterwards. A small pipe would deadlock with a reader that waits for this process to
    exit.
    """
    if sys.platform != "linux":
        yield
        return
    size_bytes = fcntl.fcntl(pipe, fcntl.F_GETPIPE_SZ)
    with contextlib.suppress(OSError):  # more than one page is unread
        fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, 1)
    try:
        yield
    finally:
        with contextlib.suppress(OSError):  # the user's pipe buffer limit is reached
            fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, size_bytes)


def _is_writable(pipe: int) -> bool:
    """Wait briefly for the pipe to become writable, and return whether it did."""
    if sys.platform == "win32":
        return True
    poll = select.poll()
    poll.register(pipe, select.POLLOUT)
    return any(events & select.POLLOUT for _, events in poll.poll(_POLL_TIMEOUT_S * 1000))


def _has_no_reader(pipe: int, wait_ms: int | None) -> bool:
    """Return whether the pipe's last reader closes it within `wait_ms`. None waits indefinitely."""
    if sys.platform == "win32":
        return False
    poll = select.poll()
    poll.register(pipe, select.POLLHUP)  # Linux reports POLLERR instead, whatever the mask
    return bool(poll.poll(wait_ms))
