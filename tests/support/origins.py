"""How operator tools show a named client of the test's own process."""

import os
import socket

ORIGIN = {"host": socket.gethostname(), "pid": os.getpid()}


def located(name: str) -> str:
    """Return a client name with this process's host and pid."""
    return f"{name}@{ORIGIN['host']}:{ORIGIN['pid']}"
