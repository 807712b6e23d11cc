"""Object expiry: the leader advances cluster time when a TTL or a topic's retention period runs out.

The state machine expires due objects at the start of each batch. If no commands arrive, this module proposes
an empty batch. Session deadlines are not in the log; `session_expiry.py` handles them.

Invariants:
  1. Nothing is proposed while the state machine has no deadline.
  2. While it has one, a timestamped batch is proposed at least every `STAMP_EVERY_S`. A new leader resumes
     from the last timestamp, so a failover extends every TTL by the time since then.
  3. A second batch is proposed for the same deadline only after `RETRY_S`, or if the first was applied
     without expiring all due objects.
  4. After an exception, the timer fires again.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from raftcoord.runtime.tasks import RestartBackoff, report_unexpected
from raftcoord.server.proposals.batcher import Batcher

RETRY_S: Final = 1.0
_RETRY_MS: Final = int(RETRY_S * 1000)
STAMP_EVERY_S: Final = 5.0
_DELAY_S_MIN: Final = 0.001  # prevents a busy loop when a timer fires slightly early


class ObjectExpirer:
    """Keeps one timer for the state machine's next deadline.

    Args:
        next_deadline_ms: returns that deadline in cluster time, or None if there is none.
        machine_now_ms: returns the timestamp of the last applied batch.
    """

    __slots__ = (
        "_backoff",
        "_batcher",
        "_deadline_ms",
        "_is_leading",
        "_machine_now_ms",
        "_next_deadline_ms",
        "_timer",
    )

    def __init__(
        self,
        *,
        batcher: Batcher,
        next_deadline_ms: Callable[[], int | None],
        machine_now_ms: Callable[[], int],
    ) -> None:
        self._batcher = batcher
        self._next_deadline_ms = next_deadline_ms
        self._machine_now_ms = machine_now_ms
        self._backoff = RestartBackoff()
        self._is_leading = False
        self._deadline_ms: int | None = None
        self._timer: asyncio.TimerHandle | None = None

    def __repr__(self) -> str:
        return f"<ObjectExpirer leading={self._is_leading} deadline_ms={self._deadline_ms}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether nothing is overdue, and the timer matches the next deadline or its absence."""
        deadline_ms = self._next_deadline_ms() if self._is_leading else None
        if deadline_ms is None:
            return self._deadline_ms is None and self._timer is None
        is_armed = self._deadline_ms == deadline_ms and self._timer is not None
        return is_armed and deadline_ms > self._batcher.now_ms()

    def promote(self) -> None:
        """Set the timer for the state machine's next deadline."""
        self._is_leading = True
        self.poll()

    def demote(self) -> None:
        """Cancel the timer."""
        self._is_leading = False
        self._set_deadline(None)

    def poll(self) -> None:
        """Reset the timer if the next deadline has changed. Called after a batch is applied."""
        if self._is_leading:
            deadline_ms = self._next_deadline_ms()
            if deadline_ms != self._deadline_ms:
                self._set_deadline(deadline_ms)
            elif deadline_ms is not None and deadline_ms <= self._machine_now_ms():
                self._batcher.submit_time()

    def _set_deadline(self, deadline_ms: int | None) -> None:
        self._deadline_ms = deadline_ms
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if deadline_ms is not None:
            self._arm_timer(self._remaining_ms(deadline_ms))

    def _arm_timer(self, delay_ms: int) -> None:
        delay_s = min(max(delay_ms / 1000, _DELAY_S_MIN), STAMP_EVERY_S)
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._on_timer)

    def _remaining_ms(self, deadline_ms: int) -> int:
        """Return the time until the next proposal; zero or negative if it is due."""
        stale_ms = self._machine_now_ms() + int(STAMP_EVERY_S * 1000)
        return min(deadline_ms, stale_ms) - self._batcher.now_ms()

    def _on_timer(self) -> None:
        try:
            self._propose_if_due()
        except Exception as error:
            report_unexpected(error, "ObjectExpirer")
            self._arm_timer(round(1000 * self._backoff.next_s()))

    def _propose_if_due(self) -> None:
        deadline_ms = self._deadline_ms
        assert deadline_ms is not None
        remaining_ms = self._remaining_ms(deadline_ms)
        if remaining_ms > 0:
            self._arm_timer(remaining_ms)
            return
        self._batcher.submit_time()
        until_due_ms = deadline_ms - self._batcher.now_ms()
        self._arm_timer(min(until_due_ms, _RETRY_MS) if until_due_ms > 0 else _RETRY_MS)
