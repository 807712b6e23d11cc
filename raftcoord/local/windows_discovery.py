"""What `shared_cluster.py` needs from Windows: a private directory, and the ancestors of a process."""

import os
import sys
from pathlib import Path

from raftcoord.runtime.windows import files

assert sys.platform == "win32"


def registry_directory() -> Path | None:
    """Return this user's directory of address files, or None if it is unavailable.

    Unlike the temporary directory, the user's profile is never shared with other users.
    """
    try:
        path = Path(os.environ.get("LOCALAPPDATA") or Path.home() / "AppData" / "Local", "raftcoord")
        files.make_directory(str(path))
    except OSError, RuntimeError:  # RuntimeError: there is no home directory
        return None
    return path


def parent_pid() -> int:
    """Like `os.getppid`, but 0 if the parent has exited."""
    found = inspect_process(os.getpid())
    return 0 if found is None else found[1]


def inspect_process(pid: int) -> tuple[str, int] | None:
    """Return a process's start time and its parent's PID, or None if they cannot be determined.

    The parent's PID is 0 if the parent has exited. Windows keeps reporting it, even after it was reused.
    """
    import psutil  # slow to import, and a client with an address does not need it

    try:
        process = psutil.Process(pid)
        started_ms = round(process.create_time() * 1000)
    except psutil.Error:
        return None
    try:
        parent = process.parent()  # None if the process with that PID is younger than its supposed child
    except psutil.Error:  # for example a system process, which this user cannot inspect
        parent = None
    return str(started_ms), 0 if parent is None else parent.pid
