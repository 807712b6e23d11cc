"""The timekeeper: the leader records in the log how cluster time relates to the replicas' wall clocks.

Cluster time stops without a leader. At the start of a term, the difference from the last record is therefore
the length of the outage, and the state machine shortens all queue delays by that much (`SetEpochRange`).

Invariants:
  1. A leader serves only after a quorum has confirmed the agreed clock, or after `CONFIRM_TIMEOUT_S`.
  2. An outage is recorded before any client command of the term, so it never shortens a later delay.
  3. A clock that is set during a term is recorded too, but shortens no delay.
  4. A record is a range that contains the true epoch while a minority of clocks is wrong (`agreed_clock.py`).
     An outage counts from the end of one range to the start of the next, so it is never overestimated.
     Before cluster version 5, only the start of the range is recorded.
  5. Clocks that are slightly behind the record do not lower it. Otherwise skew or a late report would shorten
     delays again each time that leadership changed.
"""

from typing import Any, Final

from raftcoord.machine import Machine
from raftcoord.protocol.cluster import SetEpoch, SetEpochRange
from raftcoord.protocol.operation import SEQUENCE_MAX
from raftcoord.protocol.requests import Command
from raftcoord.runtime import Clock
from raftcoord.server.health.agreed_clock import SKEW_LIMIT_MS, AgreedClock
from raftcoord.server.proposals.batcher import Batcher

CONFIRM_TIMEOUT_S: Final = 0.5  # reports normally arrive with the first acknowledgements of a term
_DRIFT_TOLERANCE_MS: Final = 1000  # a smaller change during a term is not worth a log entry
_BEHIND_TOLERANCE_MS: Final = 2 * SKEW_LIMIT_MS  # the largest skew between two clocks that are both trusted


class Timekeeper:
    """Keeps the epoch in the log up to date.

    Attributes:
        is_waiting: whether the start of a term is waiting for the other replicas' clocks.
    """

    def __init__(
        self, *, machine: Machine, batcher: Batcher, clock: Clock, agreed_clock: AgreedClock
    ) -> None:
        self._machine = machine
        self._batcher = batcher
        self._clock = clock
        self._agreed_clock = agreed_clock
        self.is_waiting = False
        self._waiting_since = 0.0
        self._is_in_flight = False

    def __repr__(self) -> str:
        return f"<Timekeeper waiting={self.is_waiting} in_flight={self._is_in_flight} {self._agreed_clock!r}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether it is waiting neither for reports nor for a proposal."""
        return not (self.is_waiting or self._is_in_flight)

    def prepare(self) -> bool:
        """Return whether the term can start (invariant 1). If not, retry in a later turn."""
        now = self._clock.now()
        if not self.is_waiting:
            self.is_waiting, self._waiting_since = True, now
        return self._agreed_clock.is_confirmed() or now - self._waiting_since >= CONFIRM_TIMEOUT_S

    def promote(self) -> None:
        """Record the time that passed without a leader."""
        self.is_waiting = False
        self._record(after_outage=True)

    def demote(self) -> None:
        """Stop waiting."""
        self.is_waiting = self._is_in_flight = False

    def poll(self) -> None:
        """On the leader, record the epoch if there is none yet, or if the clocks now give another range."""
        if self._batcher.is_leading and not self._is_in_flight:
            self._record(after_outage=False)

    def _record(self, *, after_outage: bool) -> None:
        machine = self._machine
        if machine.version < SetEpoch.since or (measured := self._measure(after_outage)) is None:
            return
        epoch_ms, epoch_ms_max = measured
        moved_ms = abs(epoch_ms - machine.epoch_ms)
        operation = SetEpoch(epoch_ms, after_outage)
        if machine.version >= SetEpochRange.since:
            moved_ms = max(moved_ms, abs(epoch_ms_max - machine.epoch_ms_max))
            operation = SetEpochRange(epoch_ms, after_outage, epoch_ms_max)
        if moved_ms > (0 if after_outage else _DRIFT_TOLERANCE_MS):
            command: Command[Any] = Command(0, 0, 0, operation)
            self._is_in_flight = self._batcher.submit(self._on_applied, command, bounded=False)

    def _measure(self, after_outage: bool) -> tuple[int, int] | None:
        """Return the range of the epoch, or None if there is nothing to add to the record."""
        machine, bounds_ms = self._machine, self._agreed_clock.bounds_ms()
        if bounds_ms is None:
            # The outage may have had any length. If the old range stayed, the next leader would subtract this
            # outage from the delays that start in this term.
            return (machine.epoch_ms, SEQUENCE_MAX) if after_outage and machine.epoch_ms else None
        cluster_ms = self._batcher.now_ms()
        low_ms, high_ms = (min(max(1, time_ms - cluster_ms), SEQUENCE_MAX) for time_ms in bounds_ms)
        if 0 < machine.epoch_ms_max - high_ms < _BEHIND_TOLERANCE_MS:  # invariant 5
            high_ms = machine.epoch_ms_max
        return min(max(machine.epoch_ms, low_ms), high_ms), high_ms

    def _on_applied(self, sequence: int, code: int, payload: Any) -> None:
        self._is_in_flight = False
