"""The settings of this process on Linux and macOS: its event loop, limits, signals and standard streams."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from typing import Final

assert sys.platform != "win32"

STOP_SIGNAL: Final = signal.SIGTERM  # what another process sends to request a graceful shutdown


def new_server_loop() -> asyncio.AbstractEventLoop:
    """Return the event loop for a server's main thread. It supports `add_reader` and `add_signal_handler`."""
    import uvloop

    return uvloop.new_event_loop()


def raise_open_file_limit(wanted: int) -> int:
    """Raise the soft limit on open files and sockets towards `wanted`. Return how many are allowed."""
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return wanted
    allowed = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    with contextlib.suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
        return allowed
    return soft


def machine_memory_bytes() -> int:
    """Return the size of physical memory."""
    try:
        return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    except ValueError:  # Python builds for old macOS versions lack SC_PHYS_PAGES
        return int(subprocess.check_output(["sysctl", "-n", "hw.memsize"]))


def memory_rlimits() -> list[int]:
    """Return the memory limits, in bytes, that `ulimit` has set for this process."""
    import resource

    limits = (resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA))
    return [soft for soft in limits if soft != resource.RLIM_INFINITY]


def keep_from_children(lifeline: int) -> None:
    """Keep child processes from inheriting the pipe that this process has inherited from its owner."""
    os.set_inheritable(lifeline, False)


def wait_for_owner_exit(lifeline: int) -> None:
    """Block until the write end of the inherited pipe is closed."""
    with contextlib.suppress(OSError):
        while os.read(lifeline, 1):
            pass


def prepare_output() -> None:
    """Make redirected output readable by other commands. On POSIX systems, it already is."""


def export_command(name: str, value: str) -> str:
    """Return the shell command that sets an environment variable. `value` must need no escaping."""
    return f"export {name}={value}"
