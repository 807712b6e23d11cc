"""The settings of this process on Windows. `runtime/posix/process.py` describes the functions."""

import _winapi
import asyncio
import contextlib
import errno
import io
import os
import signal
import stat
import sys
from typing import Any, Final

assert sys.platform == "win32"

STOP_SIGNAL: Final = signal.SIGBREAK  # Ctrl-Break


def new_server_loop() -> asyncio.AbstractEventLoop:
    from raftcoord.runtime.windows.event_loop import ServerLoop

    return ServerLoop()


def raise_open_file_limit(wanted: int) -> int:
    """Sockets are not file descriptors on Windows, and have no such limit."""
    return wanted


def machine_memory_bytes() -> int:
    import psutil

    return int(psutil.virtual_memory().total)


def memory_rlimits() -> list[int]:
    return []


def keep_from_children(lifeline: int) -> None:
    """`lifeline` is a handle, because Windows does not pass descriptors on."""
    os.set_handle_inheritable(lifeline, False)


def wait_for_owner_exit(lifeline: int) -> None:
    """Meanwhile, raise SIGTERM for each byte in the pipe, because the owner cannot send a signal.

    A blocking read delays every other call on its handle. So the pipe is not standard input, and never
    becomes a descriptor that Python or the C runtime could touch.
    """
    with contextlib.suppress(OSError):
        while _winapi.ReadFile(lifeline, 1)[0]:
            signal.raise_signal(signal.SIGTERM)


class _Pipe(io.FileIO):
    """Raises BrokenPipeError if the reader has exited, for which the C runtime reports EINVAL."""

    def write(self, data: Any, /) -> int:
        try:
            return super().write(data)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from None


def prepare_output() -> None:
    """Write UTF-8 with unchanged line endings to pipes and files, unless PYTHONIOENCODING names an encoding.

    By default, Python uses the ANSI code page there, which lacks most characters, and turns LF into CRLF.
    """
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is None or stream is not getattr(sys, f"__{name}__") or stream.isatty():
            continue
        encoding = stream.encoding if os.environ.get("PYTHONIOENCODING", "").partition(":")[0] else "utf-8"
        stream.reconfigure(encoding=encoding, errors=stream.errors, newline="\n")
        if name == "stdout" and stat.S_ISFIFO(os.fstat(stream.fileno()).st_mode):
            pipe = io.BufferedWriter(_Pipe(stream.fileno(), "w", closefd=False))
            sys.stdout = io.TextIOWrapper(pipe, encoding, stream.errors, "\n", stream.write_through)


def export_command(name: str, value: str) -> str:
    """Return the command for PowerShell."""
    return f'$env:{name} = "{value}"'
