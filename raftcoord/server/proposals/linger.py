"""Lingering: decides whether a small batch waits for more commands before it is proposed.

Every log entry costs each replica a sync and about as much CPU as ten commands. Clients that make one call
at a time would otherwise get an entry for every one or two calls. Lingering only delays a proposal. It never
changes the order of commands or a result, so releases may differ in their policy.

Invariants:
  1. A batch whose commands would all only join a wait queue lingers until `HANDOFF_S` after a waiter was last
     served. The new holder is about to write, and an entry in flight would delay it, and so every waiter. Any
     object's waiter counts. That delays no grant, because the holder's release ends the wait.
  2. A batch that filled during a flight lingers for one more flight time, or `GATHER_S_MAX`, until it has as
     many sessions as are still expected. A session is expected if it recently got a final result.
  3. Invariant 2 trades latency for CPU time, so it applies only while the host has no idle CPU.
  4. A batch of `COMMANDS_MAX` commands never lingers, which also bounds the cost of a decision.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from raftcoord.machine.outcome import WAITING, Result
from raftcoord.protocol.operation import Operation

HANDOFF_S: Final = 0.01
GATHER_S_MAX: Final = 0.002
COMMANDS_MAX: Final = 16
EXPECTED_FLIGHTS: Final = 8  # how long a session is expected after its result
EXPECTED_S_MAX: Final = 0.1  # or one stalled flight would make batches wait for absent sessions long after
CPU_SAMPLE_S: Final = 0.1
IDLE_CORES_MAX: Final = 0.15  # with more idle CPU, lingering costs more time than it saves


class Linger:
    """The policy. It reads no clock and sets no timer.

    Args:
        would_wait: whether an operation would only join the wait queue of a lock or a semaphore now.
        idle_s: returns the idle time of the host's CPUs so far. None means that it is unknown.

    Attributes:
        until: no batch lingers beyond this time. 0 if none can linger, so that the caller need not ask.
        expected: for each expected session, the time until which it is expected.
    """

    def __init__(
        self, would_wait: Callable[[Operation[Any]], bool], idle_s: Callable[[], float] | None
    ) -> None:
        self._would_wait, self._idle_s = would_wait, idle_s
        self._is_saturated = False
        self._sampled_at = self._sampled_idle_s = 0.0
        self.until = self._handoff_until = self._gather_until = 0.0
        self.expected: dict[int, float] = {}

    def __repr__(self) -> str:
        return f"<Linger until={self.until:.4f} expected={len(self.expected)} saturated={self._is_saturated}>"

    def on_handoff(self, now: float) -> None:
        """Record that a waiter was served."""
        self.until = self._handoff_until = now + HANDOFF_S

    def on_results(
        self,
        now: float,
        flight_s: float,
        sessions: Sequence[int],
        results: Sequence[Result],
        *,
        is_followed: bool,
    ) -> None:
        """Record a batch's results. Needed only if `is_followed`, or if sessions are expected.

        Args:
            is_followed: whether the next batch began to fill during this batch's flight.
        """
        self._gather_until = 0.0
        if len(results) > 2 * COMMANDS_MAX or not self._sample_cpu(now):
            self.expected = {}
            return
        expected = self.expected = {session: until for session, until in self.expected.items() if until > now}
        expected_until = now + min(EXPECTED_FLIGHTS * flight_s, EXPECTED_S_MAX)
        for session, (code, _) in zip(sessions, results, strict=True):
            if code == WAITING[0]:
                expected.pop(session, None)
            elif session:
                expected[session] = expected_until
        if is_followed:
            self._gather_until = now + min(flight_s, GATHER_S_MAX)
            self.until = max(self.until, self._gather_until)

    def _sample_cpu(self, now: float) -> bool:
        """Return whether the host was saturated between the last two samples."""
        if self._idle_s is not None and (elapsed_s := now - self._sampled_at) >= CPU_SAMPLE_S:
            idle_s = self._idle_s()
            # The reading drops if a CPU goes offline, or if it falls back to an estimate.
            self._is_saturated = 0 <= idle_s - self._sampled_idle_s < IDLE_CORES_MAX * elapsed_s
            self._sampled_at, self._sampled_idle_s = now, idle_s
        return self._is_saturated

    def deadline(self, now: float, sessions: Sequence[int], operations: Iterable[Operation[Any]]) -> float:
        """Return the time until which a batch with these commands lingers, or 0 to propose it now."""
        if now >= self.until:
            self.until = 0.0
        elif 0 < len(sessions) < COMMANDS_MAX:
            if now < self._handoff_until and all(map(self._would_wait, operations)):
                return self._handoff_until
            if now < self._gather_until:
                present = set(sessions)
                if len(present) < len(self.expected.keys() - present):
                    return self._gather_until
        return 0.0

    def stop(self) -> None:
        """End the current wait, and start no other until the next handoff or results."""
        self.until = self._handoff_until = self._gather_until = 0.0
