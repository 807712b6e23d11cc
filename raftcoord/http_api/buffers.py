"""The memory budgets for requests and responses, which all connections share.

Invariants:
  1. A request counts with the bytes that have arrived, until its response is sent. The first
     `REQUEST_FREE_BYTES` of each connection do not count, so that renewals and releases always work.
  2. A large response counts until the kernel has taken all of it.
  3. Stalled readers make room for other responses, so they cannot lock out callers that do read.
  4. The response of a write is never refused, because the write has taken effect.
  5. Unfinished headers, whose sender is not authenticated yet, get at most a quarter of the request budget.
"""

from collections.abc import Callable
from typing import Final, TypeAlias

REQUESTS_BYTES_MAX: Final = 64 * 1024 * 1024  # a request in progress needs several times its size
REQUEST_FREE_BYTES: Final = 32 * 1024
RESPONSES_BYTES_MAX: Final = 128 * 1024 * 1024
RESPONSE_FREE_BYTES: Final = 16 * 1024
STALL_S: Final = 2.0  # after this time, an unsent response may have to make room

Abort: TypeAlias = Callable[[], None]  # closes a connection, and identifies it


class RequestBudget:
    """Counts the bytes of all requests in progress (invariant 1)."""

    def __init__(self) -> None:
        self.used_bytes = 0

    def resize(self, old_bytes: int, new_bytes: int) -> bool:
        """Change a connection's share, unless that exceeds the budget. Return whether it was changed."""
        growth_bytes = max(new_bytes, REQUEST_FREE_BYTES) - max(old_bytes, REQUEST_FREE_BYTES)
        if self.used_bytes + growth_bytes > REQUESTS_BYTES_MAX:
            return False
        self.used_bytes += growth_bytes
        return True

    def has_room_for_headers(self, size_bytes: int) -> bool:
        """Whether a connection may keep unfinished headers, which are already counted (invariant 5)."""
        return size_bytes <= REQUEST_FREE_BYTES or self.used_bytes <= REQUESTS_BYTES_MAX // 4


class ResponseBudget:
    """Counts the bytes of all large responses that are being sent (invariant 2)."""

    def __init__(self) -> None:
        self.used_bytes = 0
        self._unsent: dict[Abort, tuple[float, int]] = {}  # start time and size, oldest first

    def add(self, abort: Abort, size_bytes: int, now: float, *, may_refuse: bool) -> bool:
        """Count a response, and return whether there was room (invariants 3 and 4)."""
        while self._unsent and self.used_bytes + size_bytes > RESPONSES_BYTES_MAX:
            abort_oldest, (started_at, _) = next(iter(self._unsent.items()))
            if may_refuse and now - started_at < STALL_S:
                return False
            self.remove(abort_oldest)
            abort_oldest()
        self._unsent[abort] = now, size_bytes
        self.used_bytes += size_bytes
        return True

    def remove(self, abort: Abort) -> None:
        if abort in self._unsent:
            self.used_bytes -= self._unsent.pop(abort)[1]
