"""A replica's unexpected errors: logs the exceptions that reach the event loop's handler, and counts them.

Such an error is a bug, but the work that it hit restarts (`runtime/tasks.py`), so the replica keeps running.
Request handlers reach this handler too: if it were fatal, one request could stop each leader in turn.

Invariants:
  1. No user data is logged. The loop's default handler would print the arguments of a callback.
  2. Every error is counted, but an error that recurs in the same place is logged only once a minute.
"""

import logging
from typing import Any

import msgspec

from raftcoord.runtime import Clock
from raftcoord.runtime.log_throttle import LogThrottle
from raftcoord.runtime.redaction import describe_error

logger = logging.getLogger(__name__)


class ErrorSummary(msgspec.Struct, frozen=True):
    """The unexpected errors since the process started.

    Attributes:
        ago_s: the age of the latest error; None if there was none.
    """

    total: int = 0
    ago_s: float | None = None


class UnexpectedErrors:
    """The unexpected errors of one process. They outlive a replica that restarts within the process."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._log_throttle = LogThrottle(clock.now)
        self._total = 0
        self._latest_at: float | None = None

    def __repr__(self) -> str:
        return f"<UnexpectedErrors total={self._total}>"

    def summary(self) -> ErrorSummary:
        return ErrorSummary(
            self._total, None if self._latest_at is None else self._clock.now() - self._latest_at
        )

    def record(self, context: dict[str, Any]) -> None:
        """Log and count the error that the event loop has passed to its exception handler."""
        error = context.get("exception")
        if not (isinstance(error, OSError) and "transport" in context):  # a broken connection is not a bug
            self._total += 1
            self._latest_at = self._clock.now()
        work, text = context.get("work", ""), describe_error(error) if error else context["message"]
        if self._log_throttle.should_log(f"{work} {text}"):
            logger.error("unexpected_error work=%r text=%r", work, text, exc_info=error)
