"""Advisory file locks (flock). The OS releases them when the process exits, even after a crash."""

from __future__ import annotations

import errno
import sys


def try_lock(descriptor: int, *, shared: bool = False) -> bool:
    """Lock a file until it is closed, without blocking. Return False if a conflicting lock is held.

    Raises:
        OSError: the platform or the file system does not support locks.
    """
    if sys.platform == "win32":
        raise OSError(errno.ENOSYS, "replicas run only on Linux and macOS")
    import fcntl

    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
