"""The timekeeper: the leader records in the log how cluster time relates to the agreed wall clock.

Cluster time stops without a leader. At the start of a term, the difference from the last record is therefore
the length of the outage, and the state machine shortens all queue delays by that much (`SetEpoch`).

Invariants:
  1. A leader serves only after a quorum has confirmed the agreed clock, or after `CONFIRM_TIMEOUT_S`.
  2. An outage is recorded before any client command of the term, so it never shortens a later delay.
  3. A clock that is set during a term is recorded too, but shortens no delay.
  4. A clock that is slightly behind the record leaves it unchanged. Otherwise the skew between two replicas
     would shorten delays again each time that leadership returned to the faster clock.
"""

from __future__ import annotations

from typing import Any, Final

from raftcoord.machine import Machine
from raftcoord.protocol.cluster import SetEpoch
from raftcoord.protocol.requests import Command
from raftcoord.raft.interface import Engine
from raftcoord.runtime import Clock
from raftcoord.server.health.agreed_clock import SKEW_LIMIT_MS, AgreedClock
from raftcoord.server.proposals.batcher import Batcher

CONFIRM_TIMEOUT_S: Final = 0.5  # reports normally arrive with the first acknowledgements of a term
_AHEAD_TOLERANCE_MS: Final = 1000
_BEHIND_TOLERANCE_MS: Final = 2 * SKEW_LIMIT_MS  # the largest skew between two clocks that are both trusted


class Timekeeper:
    """Keeps the epoch in the log up to date."""

    def __init__(
        self, *, engine: Engine, machine: Machine, batcher: Batcher, clock: Clock, agreed_clock: AgreedClock
    ) -> None:
        self._engine = engine
        self._machine = machine
        self._batcher = batcher
        self._clock = clock
        self._agreed_clock = agreed_clock
        self._waiting_since: float | None = None
        self._is_in_flight = False

    def __repr__(self) -> str:
        return f"<Timekeeper waiting={self.is_waiting} in_flight={self._is_in_flight} {self._agreed_clock!r}>"

    @property
    def is_waiting(self) -> bool:
        """Whether the start of a term is waiting for the other replicas' clocks."""
        return self._waiting_since is not None

    @property
    def is_at_rest(self) -> bool:
        """Whether it is waiting neither for reports nor for a proposal."""
        return not (self.is_waiting or self._is_in_flight)

    def prepare(self) -> bool:
        """Return whether the term can start (invariant 1). If not, retry in a later turn."""
        now = self._clock.now()
        if self._waiting_since is None:
            self._waiting_since = now
        is_confirmed = self._agreed_clock.is_confirmed(self._engine.status().members(voters=True))
        return is_confirmed or now - self._waiting_since >= CONFIRM_TIMEOUT_S

    def promote(self) -> None:
        """Record the time that passed without a leader."""
        self._waiting_since = None
        self._record(after_outage=True)

    def demote(self) -> None:
        """Stop waiting."""
        self._waiting_since = None
        self._is_in_flight = False

    def poll(self) -> None:
        """On the leader, record the epoch if there is none yet, or if the agreed clock was set."""
        if self._batcher.is_leading and not self._is_in_flight:
            self._record(after_outage=False)

    def _record(self, *, after_outage: bool) -> None:
        epoch_ms = max(1, self._agreed_clock.now_ms() - self._batcher.now_ms())
        ahead_ms = epoch_ms - self._machine.epoch_ms
        is_current = -_BEHIND_TOLERANCE_MS < ahead_ms <= (0 if after_outage else _AHEAD_TOLERANCE_MS)
        if not is_current and self._machine.version >= SetEpoch.since:
            command: Command[Any] = Command(0, 0, 0, SetEpoch(epoch_ms, after_outage))
            self._is_in_flight = self._batcher.submit(self._on_applied, command, bounded=False)

    def _on_applied(self, sequence: int, code: int, payload: Any) -> None:
        self._is_in_flight = False
