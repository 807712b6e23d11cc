"""Locks on open files. The system releases them when the process ends, however that happens."""

from __future__ import annotations

import errno
import sys


def try_lock(descriptor: int, *, shared: bool = False) -> bool:
    """Lock an open file until it is closed; return False if somebody holds a lock that excludes this one.

    Raises:
        OSError: the file system, or this system, has no such locks.
    """
    if sys.platform == "win32":
        raise OSError(errno.ENOSYS, "replicas run on Linux and macOS")
    import fcntl

    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
