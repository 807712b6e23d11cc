"""Keeps a leader in office while its heartbeats wait behind a large message.

Heartbeats share a connection with entries and snapshot chunks, and on a long or thin link one of those can
take many election timeouts. So a follower lets the arriving bytes hold off elections, and sends the leader
*signs of life* (`Outbox.put_sign_of_life`) in place of the responses that check quorum needs.

Patience for one commit must be bounded. Bytes do not show that the leader is of any use: its link may be
failing, or it may be dead while its kernel still sends. Keepalives wait as long as commits do, so sessions
would expire.

Invariants:
  1. Part of a message only holds off elections. It is no contact for reads, watches, staleness, health or
     membership changes, on either side.
  2. It stops counting `PATIENCE_TIMEOUTS` configured election timeouts after the first part. It stops earlier
     if the election that follows would come too late for a session with a TTL of `_DEFAULT_TTL_S` or more.
  3. Only a commit or a new term restarts that clock. A successor gets no longer than its predecessor. The
     commit is the follower's own, which catching up advances too. So a follower that is far behind backs the
     leader until it has caught up, without a bound, even if the leader has lost its other followers.
  4. Nothing commits during a snapshot, and a new term would restart it. So while chunks arrive, the follower
     sends signs of life beyond the bound, but no longer withholds its vote.
  5. A leader that is heard at its usual interval causes no work here, and no further message.
"""

from typing import Final

import msgspec

from raftcoord.raft.elections import Elections
from raftcoord.raft.interface import EngineConfig, StateMachine
from raftcoord.raft.outbox import Outbox
from raftcoord.runtime import Clock
from raftcoord.storage.journal.journal import Journal

PATIENCE_TIMEOUTS: Final = 10
# The next election must start within this share of the TTL, to end within the two thirds that a session has
# to spare. With the default settings, both bounds are 4 s.
_TTL_SHARE: Final = 0.48
_ELECTION_TIMEOUTS: Final = 2  # an election starts at most this many timeouts after the last part that counts
_DEFAULT_TTL_S: Final = 10.0
_NEVER: Final = float("-inf")


class _Wait(msgspec.Struct):
    """The wait for one commit: of the entry at `index`, which began to arrive at `since`."""

    term: int
    index: int
    since: float
    ttl_min_s: float | None = None  # looked up at most once, because that scans all sessions


class PartialMessages:
    """Decides what the received part of a large message from the leader counts for."""

    def __init__(
        self,
        config: EngineConfig,
        clock: Clock,
        journal: Journal,
        elections: Elections,
        outbox: Outbox,
        state_machine: StateMachine,
    ) -> None:
        self._clock, self._journal = clock, journal
        self._elections, self._outbox = elections, outbox
        self._state_machine = state_machine
        self._timeout_s = config.election_timeout_ms / 1000
        self._period_s = config.heartbeat_ms / 1000 / 2
        self._wait: _Wait | None = None
        self._counted_at = self._chunk_at = _NEVER

    def __repr__(self) -> str:
        return f"<PartialMessages {self._wait!r}>"

    def record_chunk(self) -> None:
        """Record a complete snapshot chunk from the current leader."""
        self._chunk_at = self._clock.now()

    def on_part(self, peer: str) -> bool:
        """Handle more bytes of an incomplete message from `peer`. Return whether a message was queued."""
        now, elections = self._clock.now(), self._elections
        if now < max(self._counted_at, elections.leader_heard_at) + self._period_s:  # invariant 5
            return False
        if not elections.follows(peer):
            return False
        self._counted_at = now
        if self._has_patience(now):
            elections.hold_off(peer)
        elif not self._is_receiving_snapshot(now):
            return False
        self._outbox.put_sign_of_life(peer)
        return True

    def _is_receiving_snapshot(self, now: float) -> bool:
        """Invariant 4. This allows a chunk more time than the longest backoff in `timeouts.py` would."""
        return now - self._chunk_at < PATIENCE_TIMEOUTS * self._timeout_s

    def _has_patience(self, now: float) -> bool:
        """Whether the current wait is within its bound (invariants 2 and 3)."""
        journal, wait = self._journal, self._wait
        if wait is None or wait.term != journal.term or wait.index <= journal.commit_index:
            wait = self._wait = _Wait(journal.term, journal.last_index + 1, now)
        waited_s = now - wait.since
        if waited_s >= PATIENCE_TIMEOUTS * self._timeout_s:
            return False
        needed_ttl_s = (waited_s + _ELECTION_TIMEOUTS * self._timeout_s) / _TTL_SHARE
        if needed_ttl_s <= _DEFAULT_TTL_S:
            return True
        if wait.ttl_min_s is None:
            wait.ttl_min_s = self._state_machine.ttl_min_s()
        return needed_ttl_s <= wait.ttl_min_s
