"""Keeps a log readable while others cause the same line again and again.

Invariants:
  1. The same text is logged once in `WINDOW_S`, and in that time at most `TEXTS_MAX` different ones.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

WINDOW_S: Final = 60.0
TEXTS_MAX: Final = 20


class LogThrottle:
    """Remembers what was logged.

    Args:
        now: returns the time in seconds.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._logged: dict[str, float] = {}  # in the order of time

    def __repr__(self) -> str:
        return f"<LogThrottle logged={len(self._logged)}>"

    def should_log(self, text: str) -> bool:
        """Whether to log a text now; if so, it counts as logged."""
        now, logged = self._now(), self._logged
        while logged and now - logged[oldest := next(iter(logged))] >= WINDOW_S:
            del logged[oldest]
        if text in logged or len(logged) >= TEXTS_MAX:
            return False
        logged[text] = now
        return True
