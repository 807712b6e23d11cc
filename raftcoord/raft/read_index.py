"""Linearizable reads without the log, at a leader and at a follower (ReadIndex: Ongaro's thesis, 6.4).

A read needs an index that covers every write which was acknowledged before the read arrived. A leader's
commit index does, unless a later leader was elected before that. It was not if a majority of the voters was
still in the leader's term afterwards. No clock is trusted for that. Reads share a *round* that finds it out:

    at the leader    it sends appends, and a majority answers them
    at a follower    follower -> leader    read_index          a number
                     leader -> follower    read_index_reply    the same number, and the index; or 0

The question shows that the follower was in the leader's term after its reads arrived. So among two or three
voters, the leader answers a voter at once, and a read takes one round trip there, too. Other questions wait
for a round of the leader.

Invariants:
  1. A read is confirmed only by a round that began after it arrived, and only once the index of that round is
     applied here. So it does not matter how late, or from which term, an answer is.
  2. For a round of the leader, only appends count with a number above the newest one when the round began.
  3. A leader answers a question at once only if it was asked in this term by a voter, with whom the leader is
     a majority by its own log. Else it answers behind a round that began after the question came.
  4. No two questions of a replica have the same number, also across its starts: an answer may be that late.
  5. At most `ROUNDS_MAX` rounds are under way, and fewer the nearer or busier the replicas are. Reads that
     arrive meanwhile share the next one. Only this depends on a clock.
  6. Every read at a follower ends: if the answer can no longer come, or takes longer than `RESPONSE_TIMEOUT_S`,
     it is refused.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from typing import Any, Final

from msgspec import Struct

from raftcoord.peers import messages as m
from raftcoord.raft.elections import Elections
from raftcoord.raft.interface import Role
from raftcoord.raft.outbox import Outbox
from raftcoord.raft.pysyncobj_adapter import RaftCore
from raftcoord.raft.replication import Replication
from raftcoord.runtime import Clock
from raftcoord.storage.journal.journal import Journal

RESPONSE_TIMEOUT_S: Final = 0.5
ROUNDS_MAX: Final = 16
# A round costs the replicas about so much work. If it takes hardly longer, a second one only slows the first.
ROUND_WORK_S: Final = 0.00025
_EWMA_WEIGHT: Final = 1 / 16  # of the newest round

ReadOutcome = tuple[Any, bool]  # the token of a read, and whether the state may be read for it now


class ReadIndexRequest(Struct, frozen=True):
    """What a leader was asked, as it waits among its own reads."""

    peer: str
    number: int
    index: int  # up to where the log was committed when the question came; 0 if this replica does not lead


class ReadRound(Struct):
    """Reads that are confirmed together."""

    tokens: list[Any]
    number: int  # of the first append that counts, or of the question
    index: int | None  # up to where the log must be applied; None until the leader has answered
    started_at: float


class ReadRounds:
    """The reads that wait, by their tokens.

    Attributes:
        arrived: those without a round.
        under_way: the rounds, oldest first.
        begun: how many rounds there were.
    """

    def __init__(self, core: RaftCore, journal: Journal, outbox: Outbox, clock: Clock) -> None:
        self._core, self._journal, self._outbox, self._clock = core, journal, outbox, clock
        self.queued: list[Any] = []
        self.in_flight: deque[ReadRound] = deque()
        self.started_count = 0
        self._window = 1
        self._rtt_min_s = float("inf")  # the distance: slower rounds have waited for a processor or a disk
        self._queueing_delay_s = 0.0  # how long they did lately

    def __repr__(self) -> str:
        rounds = f"{len(self.in_flight)}/{self._window}"
        return f"<{type(self).__name__} arrived={len(self.queued)} under_way={rounds}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no read waits."""
        return not (self.queued or self.in_flight)

    @property
    def has_room(self) -> bool:
        """Whether another round may begin before one has ended (invariant 5)."""
        return len(self.in_flight) < self._window

    def reset_rtt(self) -> None:
        """Other replicas answer from now on, which may be farther away."""
        self._rtt_min_s, self._queueing_delay_s = float("inf"), 0.0

    def _open_round(self, number: int, index: int | None) -> None:
        self.in_flight.append(ReadRound(self.queued, number, index, self._clock.now()))
        self.queued = []
        self.started_count += 1

    def _is_confirmed(self, oldest: ReadRound) -> bool:
        """Whether the others have confirmed a round, and its index is applied (invariant 1)."""
        return bool(oldest.index and oldest.index <= self._journal.applied_index)

    def _take_confirmed(self) -> list[Any]:
        confirmed, in_flight = [], self.in_flight
        while in_flight and self._is_confirmed(in_flight[0]):
            ended = in_flight.popleft()
            confirmed += ended.tokens
            self._record_rtt(self._clock.now() - ended.started_at)
        return confirmed

    def _record_rtt(self, took_s: float) -> None:
        """A round took so long. Late rounds mean busy replicas, where fewer large ones serve more."""
        fastest_s = self._rtt_min_s = min(self._rtt_min_s, took_s)
        self._queueing_delay_s += _EWMA_WEIGHT * (
            min(took_s - fastest_s, fastest_s) - self._queueing_delay_s
        )  # a stall counts little
        self._window = max(1, min(ROUNDS_MAX, int(fastest_s / max(ROUND_WORK_S, self._queueing_delay_s / 2))))

    def take_all(self) -> list[Any]:
        """No round can end any more: return all reads that wait."""
        waiting = [token for each in self.in_flight for token in each.tokens] + self.queued
        self.in_flight.clear()
        self.queued = []
        self.reset_rtt()
        return waiting


class LeaderReadRounds(ReadRounds):
    """The reads of a leader, and the questions of its followers."""

    def __init__(
        self, core: RaftCore, journal: Journal, outbox: Outbox, clock: Clock, replication: Replication
    ) -> None:
        super().__init__(core, journal, outbox, clock)
        self._replication = replication

    def start_round(self) -> None:
        """Begin a round for the reads that have arrived, if there is room (invariant 2)."""
        if self.has_room:
            self._open_round(self._replication.request_heartbeat() + 1, self._journal.commit_index)

    def _is_confirmed(self, oldest: ReadRound) -> bool:
        return self._replication.quorum_acked(oldest.number) and super()._is_confirmed(oldest)

    def take_passed(self) -> list[Any]:
        """Answer the questions whose round has ended; return the other reads of such rounds."""
        passed = []
        for token in self._take_confirmed():
            if type(token) is ReadIndexRequest:
                self._respond(token)
            else:
                passed.append(token)
        return passed

    def on_read_index_request(self, peer: str, term: int, number: int, *, is_ready: bool) -> None:
        """A follower in a term asks up to where it must apply the log (invariant 3)."""
        request = ReadIndexRequest(peer, number, self._journal.commit_index if is_ready else 0)
        if not is_ready:
            self._respond(request)
        elif term == self._core.term and self._replication.forms_quorum_with(peer):
            self._replication.send_commit_index(peer)  # else it would learn that with the next heartbeat
            self._respond(request)
        else:
            self.queued.append(request)

    def _respond(self, request: ReadIndexRequest) -> None:
        body = {"type": m.READ_INDEX_REPLY, "number": request.number, "index": request.index}
        self._outbox.put(request.peer, body)


class FollowerReadRounds(ReadRounds):
    """The reads of a follower, and its questions.

    Args:
        connected: the replicas that are connected now.
        knowing: those that know these messages; release 0.1.0 does not.
        start: the random number of this start, in hexadecimal digits.
    """

    def __init__(
        self,
        core: RaftCore,
        journal: Journal,
        outbox: Outbox,
        clock: Clock,
        elections: Elections,
        *,
        connected: Collection[str],
        read_index_capable: Collection[str],
        boot_id: str,
    ) -> None:
        super().__init__(core, journal, outbox, clock)
        self._elections, self._connected, self._read_index_capable = elections, connected, read_index_capable
        self._first_number = int(boot_id, 16) % (m.INDEX_MAX // 2)  # invariant 4
        self._leader_and_term: tuple[str | None, int] = None, 0  # and in which term

    def add(self, token: Any) -> bool:
        """Confirm a read later; return False if this replica knows that it cannot."""
        if self._can_request_read_index():
            self.queued.append(token)
            return True
        return False

    def _can_request_read_index(self) -> bool:
        leader = self._core.leader
        return (
            self._core.role is Role.FOLLOWER
            and leader in self._connected
            and leader in self._read_index_capable
            and self._elections.leader_is_alive()
            and not self._elections.lag_entries
        )

    def start_round(self) -> None:
        """Ask the leader for the reads that have arrived, if there is room."""
        leader = self._core.leader
        if self.has_room and leader is not None:
            if self._leader_and_term != (leader, self._core.term):
                self._leader_and_term = leader, self._core.term
                self.reset_rtt()
            number = self._first_number + self.started_count
            self._open_round(number, None)
            self._outbox.put(leader, {"type": m.READ_INDEX, "number": number})

    def on_read_index_response(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        """Handle an answer; one to a question that was given up comes too late."""
        for each in self.in_flight:
            if each.number == body["number"]:
                each.index = body["index"]

    def take_finished(self) -> list[ReadOutcome]:
        """Return the reads that have ended (invariants 1 and 6)."""
        ended = [(token, True) for token in self._take_confirmed()]
        is_lost = self.in_flight and (
            self.in_flight[0].index == 0
            or self._leader_and_term != (self._core.leader, self._core.term)
            or self._clock.now() - self.in_flight[0].started_at > RESPONSE_TIMEOUT_S
        )
        return ended + self.reject_all() if is_lost or not self._can_request_read_index() else ended

    def reject_all(self) -> list[ReadOutcome]:
        """No answer can come any more: return all reads that wait."""
        return [(token, False) for token in self.take_all()]
