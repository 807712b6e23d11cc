"""Elections: who campaigns, who votes for whom, and whether the leader is alive.

The library (`pysyncobj_adapter.py`) counts votes, and trusts every message. So what it may see is decided here. It could
start an election whenever its deadline passes. Here a pre-vote comes first (Ongaro, "Consensus: Bridging
Theory and Practice", section 9.6), so that a replica that cannot win never raises the term. A broken
connection to the leader starts an election at once, because a killed process closes its sockets.

Invariants:
  1. An election starts only after a majority has answered, for this term, that it hears no leader and would
     vote; or because the leader itself has asked for it (a transfer).
  2. A replica that does not take part yet neither votes nor campaigns.
  3. Only voters, by this replica's own log, are asked and counted, each once a term; only a voter campaigns.
     Every replica answers whoever asks: the log of a candidate may be ahead, and say that it is a voter.
  4. A replica that hears a leader gives no vote, unless that leader transfers its leadership.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from typing import Final

from raftcoord.peers import messages as m
from raftcoord.raft.interface import EngineConfig, Role
from raftcoord.raft.outbox import Outbox
from raftcoord.raft.pysyncobj_adapter import RaftCore
from raftcoord.runtime import Runtime
from raftcoord.runtime.rng import draw_timeout_s
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.vote_floor import VoteFloor

logger = logging.getLogger(__name__)

# After the connection to the leader broke: the delay between members, and between attempts.
_RANK_DELAY_S: Final = 0.02
_PREFERRED_ATTEMPTS: Final = 3  # attempts for which the first by name is preferred to others that campaign
_FAST_RETRY_S: Final = (0.015, 0.035)
_FAST_PERIOD_S: Final = 2.0
_LAG_GRACE_S: Final = 1.0  # entries are always on their way to a follower while clients write
_NEVER: Final = float("-inf")


class Elections:
    """One replica's part in elections. Nobody is a voter before `set_voters`.

    Args:
        name: this replica's id.

    Attributes:
        takes_part: whether this replica votes, acknowledges and campaigns.
        was_routine: whether the newest message of a leader has only said that it is still there.
        was_damaged: when it was started: then it had a reason to lack what it acknowledged.
        others: the voters except for this replica.
        handlers: for the messages that elections need, by type.
    """

    def __init__(
        self,
        name: str,
        config: EngineConfig,
        runtime: Runtime,
        core: RaftCore,
        journal: Journal,
        vote_floor: VoteFloor,
        outbox: Outbox,
    ) -> None:
        self._name, self._core, self._journal, self._vote_floor = name, core, journal, vote_floor
        self._outbox, self._clock, self._rng = outbox, runtime.clock, runtime.rng
        self._timeout_s = config.election_timeout_ms / 1000
        self.is_active = self.was_routine = False
        self._routine_until, self._routine_term = _NEVER, 0
        self.was_repaired = vote_floor.durable_mark is not None
        self._voters: list[str] = []
        self.other_voters: list[str] = []
        self._leader_heard_at = self._contact_resumed_at = _NEVER
        self._due_index = self._leader_commit_index = 0
        self._leader_commit_at = _NEVER
        self._forced_term = -1
        self._transfer_term = -1
        self._pre_vote_term = -1
        self._attempts = 0  # for this term
        self._pre_votes: set[str] = set()
        self._votes_received: tuple[int, set[str]] = (0, set())  # a term, and who has given its vote in it
        self._rejected_pre_votes: dict[
            str, m.Body
        ] = {}  # the last pre-vote of each replica, while the leader was heard
        self._retry_at = _NEVER
        self.pre_votes_started = 0
        self.handlers: dict[str, m.Handler] = {
            m.PRE_VOTE: self._on_pre_vote,
            m.PRE_VOTE_REPLY: self._on_pre_vote_reply,
            m.VOTE_REQUEST: self._on_vote_request,
            m.VOTE_REPLY: self._on_vote_reply,
            m.TIMEOUT_NOW: self._on_timeout_now,
            m.STALE_TERM: self._on_stale_term,
        }

    def __repr__(self) -> str:
        return f"<Elections asked_term={self._pre_vote_term} granted={sorted(self._pre_votes)}>"

    def set_voters(self, names: Collection[str]) -> None:
        """Ask and count these from now on; what others agreed to is void."""
        if sorted(names) != self._voters:
            self._voters = sorted(names)
            self.other_voters = [other for other in self._voters if other != self._name]
            self._pre_vote_term, self._pre_votes = -1, set()
            self._core.set_voters(self.other_voters)

    @property
    def is_voter(self) -> bool:
        """Whether this replica is a voter by its own log."""
        return self._name in self._voters

    @property
    def _is_promotable(self) -> bool:
        """Whether this replica may lead: a voter that lacks nothing which it promised to have."""
        return (
            self.is_voter
            and (self._journal.last_term, self._journal.last_index) >= self._vote_floor.last_entry
        )

    # Liveness of the leader.

    def accept_leader(self, peer: str, term: int, *, committed: int) -> bool:
        """Follow the sender of an append, unless it leads no more. Return whether this replica follows it.

        Args:
            committed: how far the leader has committed its log at least.
        """
        now = self._clock.now()
        self.was_routine = now < self._routine_until and term == self._routine_term == self._core.term
        if self.was_routine:  # a term has one leader
            self._core.postpone_election(now - self._leader_heard_at)
            self._leader_heard_at = now
            return True
        if term < self._core.term:
            self._outbox.put(peer, {"type": m.STALE_TERM})
            return False
        if term == self._core.term and self._core.role is Role.LEADER:
            logger.error("second_leader peer=%s term=%d", peer, term)
            return False
        self._routine_term = term
        self.record_leader_contact(committed=committed)
        self._core.become_follower(peer, term)
        return True

    def record_leader_contact(self, *, committed: int) -> None:
        """A valid message of the present leader has arrived, which says that entries are `committed`."""
        now = self._clock.now()
        if not self.leader_is_alive():
            self._contact_resumed_at = now
        # For an election timeout, what comes may have been on its way since before a connection was cut.
        is_steady = (
            self._due_index <= self._journal.applied_index
            and now - self._contact_resumed_at >= self._timeout_s
        )
        if not is_steady or now - self._leader_commit_at >= _LAG_GRACE_S:
            self._due_index = self._leader_commit_index if is_steady else committed
            self._leader_commit_index, self._leader_commit_at = committed, now
            self._routine_until = _NEVER
        elif self._transfer_term != self._core.term:
            # Until then, no timeout can pass, and no message of this leader changes anything above.
            self._routine_until = min(self._leader_commit_at + _LAG_GRACE_S, now + self._timeout_s / 2)
        self._leader_heard_at = now
        self._core.fast_election_until = _NEVER
        self._pre_vote_term = -1  # what others agreed to while the leader was silent is void
        if self._transfer_term != self._core.term:
            self._core.clear_transfer()

    def leader_is_alive(self) -> bool:
        """Whether this replica leads, or heard its leader within the election timeout."""
        if self._core.role is Role.LEADER:
            return True
        return self._core.leader is not None and self._clock.now() - self._leader_heard_at < self._timeout_s

    @property
    def lag_entries(self) -> int:
        """How many entries this replica lacks.

        While it keeps up with its leader, it may lack what was committed within the last second.
        """
        return max(0, self._due_index - self._journal.applied_index)

    @property
    def staleness_s(self) -> float | None:
        """How old the applied state is at most, about; None: it lacks more than what came last."""
        if self._core.role is Role.LEADER:
            return 0.0
        if self._leader_commit_at == _NEVER or self.lag_entries:
            return None
        is_whole = self._journal.applied_index >= self._leader_commit_index
        return self._clock.now() - self._leader_commit_at + (0.0 if is_whole else _LAG_GRACE_S)

    def on_leader_disconnected(self, leader: str) -> None:
        """The connection to the leader broke: do not wait for the election timeout.

        The members campaign in the order of their names, so that the first one usually wins before the next
        one tries. If its connection broke a moment earlier, it has asked already, and need not ask again.
        """
        self._leader_heard_at = self._routine_until = _NEVER
        self._start_fast_election([other for other in self._voters if other != leader])
        refused, self._rejected_pre_votes = self._rejected_pre_votes, {}
        for peer, body in refused.items():
            self._reply_to_pre_vote(peer, body)

    def activate(self) -> None:
        """Take part from now on: after a restart, or once all members have connected for the first time.

        This does not wait for the messages of a leader: if there is one, the others refuse the pre-vote.
        """
        self.is_active = True
        self._start_fast_election(self._voters)

    def _start_fast_election(self, candidates: list[str]) -> None:
        if not self.is_voter:
            return
        now = self._clock.now()
        self._core.fast_election_until = now + _FAST_PERIOD_S
        self._retry_at = _NEVER
        self._core.election_deadline = now + candidates.index(self._name) * _RANK_DELAY_S

    # Campaigning.

    def tick(self) -> None:
        """Unless this replica leads, begin an election if it is due."""
        core = self._core
        if (
            core.role is not Role.LEADER
            and core.election_deadline < self._clock.now()
            and self.may_campaign()
        ):
            self._send(core.become_candidate())

    def may_campaign(self) -> bool:
        """Decide, with the deadline expired, whether to start an election now (invariant 1)."""
        term = self._core.term + 1
        if not self.is_active or not self._is_promotable:
            return False
        if self._core.transfer_requested and self._transfer_term == self._core.term:
            self._forced_term = term
            return True
        if not self.other_voters:
            return True
        if self._pre_vote_term == term and 2 * len(self._pre_votes) > len(self._voters):
            self._pre_vote_term = -1
            logger.info("election_started term=%d pre_votes=%s", term, sorted(self._pre_votes))
            return True
        if self._pre_vote_term != term or self._clock.now() >= self._retry_at:
            self._request_pre_votes(term)
        return False

    def _request_pre_votes(self, term: int) -> None:
        fast = self._clock.now() < self._core.fast_election_until
        low_s, high_s = _FAST_RETRY_S if fast else (self._timeout_s / 2, self._timeout_s)
        self._retry_at = self._clock.now() + draw_timeout_s(self._rng, low_s, high_s)
        self._attempts = self._attempts + 1 if self._pre_vote_term == term else 1
        self._pre_vote_term, self._pre_votes = term, {self._name}
        self.pre_votes_started += 1
        for other in self.other_voters:
            self._outbox.put(
                other,
                {
                    "type": m.PRE_VOTE,
                    "term": term,
                    "last_log_index": self._journal.last_index,
                    "last_log_term": self._journal.last_term,
                },
            )

    def grants_pre_vote(self, peer: str, term: int, last: tuple[int, int]) -> bool:
        """Decide whether `peer`, whose last entry is (term, index) `last`, may start an election."""
        own = max((self._journal.last_term, self._journal.last_index), self._vote_floor.last_entry)
        if term <= self._core.term or self.leader_is_alive() or last < own:
            return False
        # Two replicas that campaign at the same time would split the votes: the first by name continues. But
        # perhaps it cannot win, because it does not reach a majority.
        return not (
            self._is_pre_candidate()
            and last == own
            and self._name < peer
            and self._attempts <= _PREFERRED_ATTEMPTS
        )

    def _is_pre_candidate(self) -> bool:
        return self._pre_vote_term == self._core.term + 1 and self._clock.now() < self._retry_at

    def next_event_at(self) -> float:
        """Return when the election deadline, or the next attempt after it, is due."""
        if not self._is_promotable:
            return self._clock.now() + self._timeout_s  # its deadline may have passed long ago
        deadline = self._core.election_deadline
        return max(deadline, self._retry_at) if self._pre_vote_term == self._core.term + 1 else deadline

    # Messages.

    def _send(self, votes: list[tuple[str, m.Body]]) -> None:
        """Send votes, and requests for them; with these, whether the leader has asked for this election."""
        for peer, body in votes:
            if body["type"] == m.VOTE_REQUEST:
                body = {**body, "transfer": body["term"] == self._forced_term}
            self._outbox.put(peer, body)

    def _on_stale_term(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        self._core.observe_term(envelope["term"])

    def _on_pre_vote(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        if self.leader_is_alive():
            self._rejected_pre_votes[peer] = body
        self._reply_to_pre_vote(peer, body)

    def _reply_to_pre_vote(self, peer: str, body: m.Body) -> None:
        last = body["last_log_term"], body["last_log_index"]
        granted = self.grants_pre_vote(peer, body["term"], last)
        self._outbox.put(peer, {"type": m.PRE_VOTE_REPLY, "term": body["term"], "granted": granted})
        own, now = (self._journal.last_term, self._journal.last_index), self._clock.now()
        if last < own and now < self._core.fast_election_until:  # it waits for one that cannot win
            self._core.election_deadline = min(self._core.election_deadline, now)

    def _on_pre_vote_reply(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        term = self._core.term
        if envelope["term"] > term:
            self._core.observe_term(envelope["term"])
        elif body["granted"] and body["term"] == self._pre_vote_term == term + 1 and peer in self._voters:
            self._pre_votes.add(peer)

    def _on_vote_request(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        reaches_floor = (body["last_log_term"], body["last_log_index"]) >= self._vote_floor.last_entry
        if reaches_floor and (body["transfer"] or not self.leader_is_alive()):
            self._send(self._core.handle_vote_request(peer, body))

    def _on_vote_reply(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        term = self._core.term
        if self._votes_received[0] != term:
            self._votes_received = (term, set())
        voted = self._votes_received[1]
        # The core would count a repeated vote twice, and those of learners.
        if body["term"] == term and peer not in voted and peer in self.other_voters:
            voted.add(peer)
            self._core.count_vote(peer, body)

    def _on_timeout_now(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        """The leader asks this replica to take over; that counts for its term only."""
        if self.is_voter:
            if peer == self._core.leader:
                self._transfer_term, self._routine_until = self._core.term, _NEVER
            self._core.on_timeout_now(peer, body)
