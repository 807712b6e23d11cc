"""A deadline that several calls share."""

from __future__ import annotations

from collections.abc import Callable

from raftcoord.client.timeouts import Timeout, parse_timeout
from raftcoord.protocol.errors import CallTimeout


class Deadline:
    """A timeout that starts when this object is created.

    Args:
        timeout: a user-supplied timeout. None waits indefinitely. 0 does not wait, and `left_s` keeps
            returning 0.
        now: the clock, in seconds.
        what: the subject of the error message.
    """

    def __init__(self, timeout: Timeout, now: Callable[[], float], what: str) -> None:
        self.timeout_s = timeout_s = parse_timeout(timeout)
        self._now, self._what = now, what
        self._at = now() + timeout_s if timeout_s else None

    def __repr__(self) -> str:
        return f"<Deadline of {self._what} at={self._at}>"

    def left_s(self) -> float | None:
        """Return the remaining seconds: None if there is no deadline, and 0 only if the timeout was 0.

        Raises:
            CallTimeout: the deadline has passed.
        """
        if self._at is None:
            return self.timeout_s
        left_s = self._at - self._now()
        if left_s <= 0:
            raise CallTimeout(f"{self._what}: the call timed out after {self.timeout_s:g} s")
        return left_s
