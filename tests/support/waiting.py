"""Polling for tests that use real processes and threads."""

import time
from collections.abc import Callable


def eventually(holds: Callable[[], bool], within_s: float = 60.0) -> bool:
    """Poll `holds` and return whether it became true in time. On a busy machine, startup can take 20 s."""
    deadline = time.monotonic() + within_s
    while not holds():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.1)  # the check often costs more than the wait
    return True
