"""The program that reads standard output through a pipe: what it has read, and whether it still runs.

Only a pipe says so. What is written to a file or a terminal counts as read at once.
"""

from __future__ import annotations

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

with contextlib.suppress(ImportError):  # Windows does not have them, or tell who reads a pipe
    import fcntl
    import termios

_T = TypeVar("_T")
_LAZY_READER_S: Final = (
    5.0  # who has read nothing for so long may wait for the end of this process before it reads
)
_BACKOFF_MIN_S: Final = 0.00005  # where nothing reports that a pipe is empty
_BACKOFF_MAX_S: Final = 0.002
_POLL_TIMEOUT_S: Final = 0.1  # where that is reported: how often to look at all else


class PipeReader:
    """The reader of standard output, as it was when this object was made."""

    def __init__(self) -> None:
        self._pipe = _stdout_pipe()
        self._has_read = False
        self._is_lazy = False
        self._is_interrupted = False
        self._closed: asyncio.Future[None] | None = None

    @contextlib.contextmanager
    def interrupted_if_unread(self) -> Iterator[None]:
        """Let ctrl-C end this block only while something is unread, or else after it.

        Between a write and the next look at the pipe, the reader may have taken everything.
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
        """Return when the reader has taken everything out of the pipe.

        Some programs read only after this process has ended. So if the reader has not read anything within
        `_LAZY_READER_S`, this returns then, and at once from then on.

        Raises:
            BrokenPipeError: the reader has ended, and has not read everything.
            KeyboardInterrupt: ctrl-C came while this was printed, and it was not read at once.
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
                if not self._has_read and time.monotonic() > deadline:
                    self._is_lazy = True
                    return
                time.sleep(pause_s)
                pause_s = min(pause_s * 2, _BACKOFF_MAX_S)
        # macOS forgets what nobody can read any more. So the reader has taken it if it still runs now.
        if sys.platform == "darwin" and _has_no_reader(self._pipe, wait_ms=0):
            raise BrokenPipeError
        self._has_read = True

    async def run_while_open(self, coroutine: Coroutine[Any, Any, _T]) -> _T:
        """Await what is to be printed, for as long as somebody reads. Always call it on the same event loop.

        Raises:
            BrokenPipeError: the reader has ended; the coroutine was cancelled.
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
            with contextlib.suppress(RuntimeError):  # the event loop has ended before
                closed.get_loop().call_soon_threadsafe(closed.set_result, None)


def _stdout_pipe() -> int | None:
    if sys.platform == "win32":
        return None
    try:
        descriptor = sys.stdout.fileno()
        return descriptor if stat.S_ISFIFO(os.fstat(descriptor).st_mode) else None
    except (OSError, ValueError):  # it is closed, or was replaced by an object in memory
        return None


def _unread_bytes(pipe: int) -> int:
    """Return how much nobody has read yet; on macOS 0 if nobody can read it any more."""
    if sys.platform == "win32":
        return 0
    if sys.platform == "darwin":  # where FIONREAD tells what can be read from this end: never anything
        return os.fstat(pipe).st_size
    count = array.array("i", [0])
    fcntl.ioctl(pipe, termios.FIONREAD, count)
    return count[0]


@contextlib.contextmanager
def _shrink_to_one_page(pipe: int) -> Iterator[None]:
    """Have a pipe take one page meanwhile. Then it has room only if it is empty, and Linux reports that.

    It gets its size back. Otherwise all would wait for each other if a program reads only after this process.
    """
    if sys.platform != "linux":
        yield
        return
    size_bytes = fcntl.fcntl(pipe, fcntl.F_GETPIPE_SZ)
    with contextlib.suppress(OSError):  # more than that is unread
        fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, 1)
    try:
        yield
    finally:
        with contextlib.suppress(OSError):  # this user has too many pipes
            fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, size_bytes)


def _is_writable(pipe: int) -> bool:
    """Wait a moment for room in a pipe; return whether there is some."""
    if sys.platform == "win32":
        return True
    poll = select.poll()
    poll.register(pipe, select.POLLOUT)
    return any(events & select.POLLOUT for _, events in poll.poll(_POLL_TIMEOUT_S * 1000))


def _has_no_reader(pipe: int, wait_ms: int | None) -> bool:
    """Wait for so long until no process reads a pipe any more; return whether that is so."""
    if sys.platform == "win32":
        return False
    poll = select.poll()
    poll.register(pipe, select.POLLHUP)  # Linux reports this end as an error, and that always
    return bool(poll.poll(wait_ms))
