"""Rate limiting for log messages that remote clients can trigger repeatedly.

Invariants:
  1. In any `WINDOW_S`, each message is logged at most once, and at most `TEXTS_MAX` messages are logged.
"""

from collections.abc import Callable
from typing import Final

WINDOW_S: Final = 60.0
TEXTS_MAX: Final = 20


class LogThrottle:
    """Suppresses duplicate and excess log messages.

    Args:
        now: returns the current time in seconds.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._logged: dict[str, float] = {}  # oldest first

    def __repr__(self) -> str:
        return f"<LogThrottle logged={len(self._logged)}>"

    def should_log(self, text: str) -> bool:
        """Return whether to log `text` now, and if so, record it as logged."""
        now, logged = self._now(), self._logged
        while logged and now - logged[oldest := next(iter(logged))] >= WINDOW_S:
            del logged[oldest]
        if text in logged or len(logged) >= TEXTS_MAX:
            return False
        logged[text] = now
        return True
