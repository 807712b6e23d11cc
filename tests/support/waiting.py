"""Waiting for what real processes and threads do."""

from __future__ import annotations

import time
from collections.abc import Callable


def eventually(holds: Callable[[], bool], within_s: float = 60.0) -> bool:
    """Wait until something holds; tell whether it did in time. If the machine is busy, a start takes 20 s."""
    deadline = time.monotonic() + within_s
    while not holds():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.1)  # what it looks at often costs more than waiting
    return True
