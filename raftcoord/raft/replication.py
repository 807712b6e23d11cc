"""The leader's side of replication: appends, next and match indexes, commits, heartbeats, and who answers.

What a follower is sent follows from its state. Heartbeats reach it in each of them.

    PROBE       one append: its log may not be the leader's yet
                  it takes that               REPLICATE
                  it lacks what is before     PROBE, with earlier entries; or SNAPSHOT, if the log has none
    REPLICATE   a window of appends, without waiting for answers
                  it asks to start again      PROBE
    SNAPSHOT    the newest snapshot in chunks
                  it has installed that       PROBE, behind it

A new leadership, a new connection and a restart of the follower begin with PROBE.

Invariants:
  1. At most `WINDOW` appends with entries are unanswered per follower. They hold at most `WINDOW_BYTES_MAX`
     bytes and one entry, so that two windows fit into the write buffer of a connection.
  2. After a follower has asked to start again, answers to older messages are ignored.
  3. A follower whose log is shorter than what it acknowledged in this leadership is told so, and never
     counted.
  4. `quorum_answered(n)` is true only if a majority answered an append numbered n or above in this term.
  5. A leader commits what a majority of the voters holds, once that includes an entry of its own term. Its
     own copy counts, because its journal is synced before each tick.
  6. An answer counts only for the term and leadership in which its append was sent.
  7. At most `CHUNKS_IN_FLIGHT` chunks of a snapshot are unanswered. One file is sent from its first byte to
     its last, even if a newer snapshot replaces it meanwhile.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Collection
from enum import Enum, auto
from operator import itemgetter
from typing import Any, Final

import msgspec

from raftcoord.peers import messages as m
from raftcoord.raft.interface import EngineConfig
from raftcoord.raft.outbox import Outbox
from raftcoord.raft.pysyncobj_adapter import RaftCore
from raftcoord.runtime import Clock
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.journal.memory_log import Entry
from raftcoord.storage.snapshot.store import SnapshotStore
from raftcoord.storage.snapshot.transfer import SnapshotReader

logger = logging.getLogger(__name__)

WINDOW: Final = 8
WINDOW_BYTES_MAX: Final = 16 * 1024 * 1024
APPEND_BYTES: Final = 1024 * 1024
# A follower that installs a snapshot may say nothing for so long, and lose its connection.
RETURNS_WITHIN_S: Final = 60.0
INSTALLED_BYTES_PER_S: Final = 4 * 1024 * 1024  # at least, also on a slow machine
CHUNKS_IN_FLIGHT: Final = 4
APPEND_ENTRIES: Final = 10_000  # those of an idle cluster are tiny, and a message has at most `m.ENTRIES_MAX`


class SnapshotSender:
    """Sends a durable snapshot in chunks to one follower that is too far behind for the log."""

    def __init__(self, reader: SnapshotReader, chunk_bytes: int) -> None:
        self._reader = reader
        self._chunk_bytes = chunk_bytes
        self._sent_bytes = 0
        self._answered_bytes = 0

    def __repr__(self) -> str:
        return (
            f"<SnapshotSender index={self.index} sent={self._sent_bytes} "
            f"answered={self._answered_bytes} size={self._reader.size_bytes}>"
        )

    @property
    def index(self) -> int:
        return self._reader.index

    @property
    def size_bytes(self) -> int:
        return self._reader.size_bytes

    def next_chunks(self) -> list[dict[str, Any]]:
        """Return the bodies of the chunks that may be sent now."""
        bodies = []
        limit = self._answered_bytes + CHUNKS_IN_FLIGHT * self._chunk_bytes
        while self._sent_bytes < min(limit, self._reader.size_bytes):
            data = self._reader.read(self._sent_bytes, self._chunk_bytes)
            bodies.append(
                {
                    "index": self._reader.index,
                    "index_term": self._reader.term,
                    "size_bytes": self._reader.size_bytes,
                    "offset": self._sent_bytes,
                    "data": data,
                }
            )
            self._sent_bytes += len(data)
        return bodies

    def on_answer(self, offset: int) -> None:
        """Handle the offset that the follower expects next; if it went back, continue from there."""
        if offset < self._answered_bytes:
            self._sent_bytes = offset
        self._answered_bytes = min(offset, self._sent_bytes)

    def rewind(self) -> None:
        """Send unanswered chunks again."""
        self._sent_bytes = self._answered_bytes

    def close(self) -> None:
        self._reader.close()


class State(Enum):
    """What a follower is sent next."""

    PROBE = auto()
    REPLICATE = auto()
    SNAPSHOT = auto()


_REPLICATE: Final = State.REPLICATE  # for each write: Python takes long to find a member of an enum


class Progress(msgspec.Struct):
    """The leader's knowledge of one follower in this leadership."""

    next_index: int  # of the next entry to send
    answered_at: float  # or when it began to count
    state: State = State.PROBE
    match_index: int = 0  # up to there, its log is the leader's
    told_commit: int = 0  # the commit index in the newest append
    unanswered: deque[tuple[int, int]] = msgspec.field(default_factory=deque)  # appends: number and bytes
    answered: int = 0  # newest append that the follower answered
    restarted_at: int = 0  # newest number sent when the follower last asked to start again
    sender: SnapshotSender | None = None
    chunk_number: int = 0  # of the newest chunk sent
    snapshot_index: int = 0  # of the snapshot that it was given, until it has all behind that
    returns_within_s: float = RETURNS_WITHIN_S  # while it installs that snapshot
    caught_up_at: int = 0  # the end of the log when all of it was sent behind that snapshot
    beyond: int = 0  # the first append behind what the follower must hold; 0 if there was none

    @property
    def has_room(self) -> bool:
        """Whether another append may be sent before the next answer."""
        unanswered = self.unanswered
        if not unanswered:
            return True
        if self.state is not _REPLICATE:
            return False
        return len(unanswered) < WINDOW and sum(map(itemgetter(1), unanswered)) < WINDOW_BYTES_MAX


class Replication:
    """Sends appends and snapshots to the connected followers, with or without a vote.

    Attributes:
        heartbeat_at: when the next heartbeat is due.
        is_alone: whether no other member has a vote.
        connected: the replicas that are, members or not.
        handlers: for the answers of followers, by type.
    """

    def __init__(
        self,
        config: EngineConfig,
        clock: Clock,
        core: RaftCore,
        journal: Journal,
        store: SnapshotStore,
        outbox: Outbox,
    ) -> None:
        self._clock, self._core, self._journal, self._store = clock, core, journal, store
        self._outbox, self._chunk_bytes = outbox, config.snapshot_chunk_bytes
        self._timeout_s, self._heartbeat_s = config.election_timeout_ms / 1000, config.heartbeat_ms / 1000
        self._peers: list[str] = []
        self._voters: list[str] = []
        self.is_alone = True
        self._is_heartbeat_due = False
        self.heartbeat_at = 0.0
        self._progress: dict[str, Progress] = {}
        self._must_hold: dict[str, int] = {}  # by follower: what it acknowledged before it was restarted
        self._starts: dict[str, str] = {}  # by replica: its start when it was connected last
        self.connected: set[str] = set()
        self._refused_index = 0  # of the newest snapshot that a follower has refused
        self.handlers: dict[str, m.Handler] = {
            m.APPEND_REPLY: self._on_answer,
            m.SNAPSHOT_REPLY: self._on_answer,
            m.SNAPSHOT_REFUSED: self._on_snapshot_refused,
            m.DAMAGED: self._on_damaged,
        }

    def __repr__(self) -> str:
        return f"<Replication connected={sorted(self.connected)}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether every follower has answered all that it was sent, and none goes on from a snapshot."""
        return not any(
            progress.unanswered or progress.sender or progress.snapshot_index
            for progress in self._progress.values()
        )

    def set_members(self, *, voters: Collection[str], learners: Collection[str]) -> None:
        """Send to these from now on, and count the voters."""
        self._voters, self._peers = sorted(voters), sorted([*voters, *learners])
        self.is_alone = not voters
        for peer in [peer for peer in self._progress if peer not in self._peers]:
            self.forget(peer)
            del self._progress[peer]
        for peer in self._peers:
            if peer not in self._progress:
                self._progress[peer] = self._unknown()
        self._forget_gone()

    def _unknown(self) -> Progress:
        """Return what a leader begins with: it tries to append behind its own log."""
        return Progress(self._journal.last_index + 1, self._clock.now(), restarted_at=self._outbox.number)

    def reset(self) -> None:
        """A leadership began or ended: forget everything about the followers."""
        self._must_hold.clear()
        for peer in self._peers:
            self.forget(peer)
            self._progress[peer] = self._unknown()
        self.want_heartbeat()

    def peer_up(self, peer: str, start: str) -> None:
        """A replica is connected; `start` is new whenever it was started."""
        is_same = self._starts.get(peer) == start
        if not is_same:
            self._starts[peer] = start
            self._restarted(peer)
        self.forget(peer)
        self.connected.add(peer)
        progress = self._progress.get(peer)
        if is_same and progress is not None and progress.snapshot_index >= self._journal.first_index:
            # It may have the snapshot, and be busy with it: ask that first. If not, it gets another one.
            progress.next_index = max(progress.snapshot_index + 1, progress.next_index)

    def peer_down(self, peer: str) -> None:
        """The connection to a replica has ended."""
        self.connected.discard(peer)
        self.forget(peer)
        self._forget_gone()

    def _forget_gone(self) -> None:
        """Remember only members, and replicas that are connected."""
        tables: tuple[dict[str, Any], ...] = (self._starts, self._must_hold)
        for table in tables:
            for gone in table.keys() - self._progress.keys() - self.connected:
                del table[gone]

    def forget(self, peer: str) -> None:
        """What was sent to a follower may be lost, and answers to it may still come."""
        if peer not in self._progress:
            return
        before = self._progress[peer]
        if before.sender is not None:
            before.sender.close()
        self._progress[peer] = Progress(
            next_index=before.next_index,
            answered_at=before.answered_at,
            match_index=before.match_index,
            restarted_at=self._outbox.number,
            snapshot_index=before.snapshot_index,
            returns_within_s=before.returns_within_s,
        )

    def _restarted(self, peer: str) -> None:
        """A follower was started anew. It must still hold all that it acknowledged in this leadership."""
        held = self._must_hold[peer] = max(self._must_hold.get(peer, 0), self.match_index(peer))
        progress = self._progress.get(peer)
        if progress is not None:
            progress.match_index = 0
            if held:
                # Ask for that very entry: behind it, a whole log may still have those of an earlier leader.
                progress.next_index = held + 1

    # The leader's log.

    def tick(self) -> None:
        """As leader, commit; step down if no majority answers; see whether a heartbeat is due."""
        self.commit()
        now = self._clock.now()
        silent = [peer for peer in self._voters if self._progress[peer].answered_at <= now - self._timeout_s]
        if 2 * len(silent) > len(self._voters):
            self._core.step_down()
        elif now > self.heartbeat_at:
            self.want_heartbeat()

    def commit(self) -> None:
        """Commit what a majority holds (invariant 5)."""
        journal = self._journal
        held = sorted([self._progress[peer].match_index for peer in self._voters])
        index = held[len(held) // 2] if held else journal.last_index
        if index > journal.commit_index and journal.term_at(index) == self._core.term:
            journal.commit_index = index

    def match_index(self, peer: str) -> int:
        """Return up to where the log of a follower is known to be the leader's; 0 for others."""
        progress = self._progress.get(peer)
        return 0 if progress is None else progress.match_index

    def is_served(self, peer: str) -> bool:
        """Whether a follower was sent the whole log, and is known to hold nothing that is not committed."""
        progress, journal = self._progress.get(peer), self._journal
        return progress is None or (
            progress.match_index <= journal.commit_index and progress.next_index > journal.last_index
        )

    # Who answers.

    def last_answer_at(self, peer: str) -> float:
        """Return when a member last answered this leader, or when it began to count."""
        progress = self._progress.get(peer)
        return float("-inf") if progress is None else progress.answered_at

    def take_refused(self) -> int:
        """Return the index of the newest snapshot that was refused since the last call; 0 if none was."""
        refused, self._refused_index = self._refused_index, 0
        return refused

    # Sending.

    def want_heartbeat(self) -> int:
        """Have the next `send` reach every follower; return the number of the newest append before that.

        The period of heartbeats begins anew.
        """
        self._is_heartbeat_due = True
        self.heartbeat_at = self._clock.now() + self._heartbeat_s
        return self._outbox.number

    def send(self) -> None:
        """Send each follower the entries that it lacks; if a heartbeat is due, at least an empty append."""
        heartbeat, self._is_heartbeat_due = self._is_heartbeat_due, False
        last = self._journal.last_index
        for peer in self._peers:
            progress = self._progress[peer]
            if progress.next_index > last and not (heartbeat or progress.snapshot_index or progress.sender):
                continue
            if peer in self.connected and not self._send_to(peer) and heartbeat:
                self._send_append(peer, [], self._heartbeat_position(peer))

    def tell_commit(self, peer: str) -> None:
        """Send a follower an empty append now, unless it was told how far the log is committed."""
        if self._progress[peer].told_commit < self._journal.commit_index:
            self._send_append(peer, [], self._heartbeat_position(peer))

    def hand_over(self, peer: str) -> None:
        """Have a follower that holds the whole log start an election at once."""
        self._outbox.put(peer, {"type": m.TIMEOUT_NOW, "term": self._core.term})

    def _heartbeat_position(self, peer: str) -> int:
        journal = self._journal
        return max(min(self._progress[peer].next_index - 1, journal.last_index), journal.first_index)

    def _send_to(self, peer: str) -> bool:
        progress, log = self._progress[peer], self._journal.entries
        first, last = log[0][1], log[-1][1]
        is_plain = progress.state is _REPLICATE and not (progress.unanswered or progress.snapshot_index)
        if is_plain and first < progress.next_index == last:
            progress.unanswered.append((self._send_append(peer, [log[-1]], last - 1), len(log[-1][0])))
            progress.next_index = last + 1  # as after most turns: one new entry
            return True
        next_index = min(progress.next_index, last + 1)
        if next_index <= first:
            progress.state = State.SNAPSHOT
            return self._send_snapshot(peer, progress)
        if progress.state is State.SNAPSHOT:
            self._probe(progress, next_index)
        sent = False
        while next_index <= last and progress.has_room:
            entries, size_bytes = self._entries_from(next_index)
            number = self._send_append(peer, entries, next_index - 1)
            progress.unanswered.append((number, size_bytes))
            next_index += len(entries)
            sent = True
        if progress.snapshot_index and next_index > last:
            progress.caught_up_at = progress.caught_up_at or last
        progress.next_index = next_index
        return sent

    def _probe(self, progress: Progress, next_index: int) -> None:
        """Find out whether a follower has the log up to there; it gets no snapshot any more."""
        progress.state, progress.next_index = State.PROBE, next_index
        if progress.sender is not None:
            progress.sender.close()
            progress.sender = None

    def _entries_from(self, index: int) -> tuple[list[Entry], int]:
        """Return what the next append has, and its bytes."""
        log = self._journal.entries
        entries: list[Entry] = []
        size_bytes = 0
        for position in range(index - log[0][1], len(log)):
            entry = log[position]
            entry_bytes = len(entry[0])
            if entries and (size_bytes + entry_bytes > APPEND_BYTES or len(entries) >= APPEND_ENTRIES):
                break
            size_bytes += entry_bytes
            entries.append(entry)
        return entries, size_bytes

    def _send_append(self, peer: str, entries: list[Entry], previous: int) -> int:
        number = self._outbox.put(
            peer,
            {
                "type": m.APPEND,
                "term": self._core.term,
                "commit_index": self._journal.commit_index,
                "prevLogIdx": previous,
                "prevLogTerm": self._journal.term_at(previous),
                "entries": entries,
            },
        )
        progress = self._progress[peer]
        progress.told_commit = self._journal.commit_index
        if self._must_hold and previous > self._must_hold.get(peer, previous):
            progress.beyond = progress.beyond or number
        return number

    def _send_snapshot(self, peer: str, progress: Progress) -> bool:
        if progress.sender is None:
            if self._store.latest is None:
                return False
            progress.sender = SnapshotSender(self._store.open_reader(), self._chunk_bytes)
            index = progress.sender.index
            if progress.snapshot_index < self._journal.first_index:
                progress.snapshot_index = index  # else it may yet go on from the older one
            progress.returns_within_s = RETURNS_WITHIN_S + progress.sender.size_bytes / INSTALLED_BYTES_PER_S
            progress.caught_up_at = 0
            logger.info("snapshot_sending peer=%s index=%d", peer, progress.sender.index)
        bodies = progress.sender.next_chunks()
        for body in bodies:
            chunk = {"type": m.SNAPSHOT_CHUNK, "term": self._core.term, **body}
            progress.chunk_number = self._outbox.put(peer, chunk)
        return bool(bodies)

    # Answers.

    def _on_answer(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        echo = envelope["echo"]
        if self._core.leads and echo is not None and echo[0] == self._core.term:
            handle = self.on_append_reply if body["type"] == m.APPEND_REPLY else self.on_snapshot_reply
            handle(peer, echo[1], body)

    def _on_damaged(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        """A follower knows that it lacks what it acknowledged: its disk was damaged."""
        self._must_hold.pop(peer, None)

    def _on_snapshot_refused(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        """A follower has got all of a snapshot, and it does not verify: give it the next one."""
        logger.warning("snapshot_refused_by peer=%s index=%d", peer, body["index"])
        self._refused_index = body["index"]
        self.forget(peer)

    def on_append_reply(self, peer: str, number: int, body: m.Body) -> None:
        """Handle a follower's answer to append `number`. One that was removed meanwhile does not count."""
        progress, next_index = self._progress.get(peer), body["next_node_idx"]
        if progress is None:
            return
        if next_index > self._journal.last_index + 1:
            logger.error("reply_beyond_log peer=%s next_index=%d", peer, next_index)
            return
        if not body["success"]:
            self._on_refusal(peer, progress, number, next_index)
            return
        if self._must_hold and next_index > self._must_hold.get(peer, 0):
            self._must_hold.pop(peer, None)  # it does: from now on it may ask to start again
        self._note_answer(progress, number)
        if progress.state is not _REPLICATE and progress.state is State.PROBE:
            progress.state = _REPLICATE
        if progress.match_index < next_index - 1:
            progress.match_index = next_index - 1
            if progress.next_index < next_index:  # what is under way is not sent twice
                progress.next_index = next_index
        if progress.caught_up_at and progress.match_index >= progress.caught_up_at:
            progress.snapshot_index = progress.caught_up_at = 0

    def _on_refusal(self, peer: str, progress: Progress, number: int, next_index: int) -> None:
        """A follower asks to start again at an index."""
        must_hold, is_new = self._must_hold.get(peer, 0), number > progress.restarted_at
        if is_new and self._journal.first_index <= must_hold and next_index <= must_hold:
            if not progress.beyond or number < progress.beyond:
                logger.error("follower_has_older_folder peer=%s next_index=%d", peer, next_index)
                self._outbox.put(peer, {"type": m.OLDER})
                return
            # Its log may differ only behind that, where it has entries of an earlier leader: ask again.
            next_index, progress.beyond = must_hold + 1, 0
        self._note_answer(progress, number)
        if not is_new:
            return  # to a message from before the restart: it would undo the back-off
        progress.restarted_at = self._outbox.number
        progress.unanswered.clear()
        if progress.sender is not None and number > progress.chunk_number:
            # Answers keep their order, so the follower has dropped a chunk without one: it was installing
            # that snapshot, or one of an earlier leader. Without this, the transfer would hang for ever.
            progress.sender.rewind()
        progress.next_index = next_index
        if progress.state is State.REPLICATE:
            progress.state = State.PROBE
        if progress.caught_up_at and progress.match_index >= progress.caught_up_at:
            progress.snapshot_index = progress.caught_up_at = 0

    def on_snapshot_reply(self, peer: str, number: int, body: m.Body) -> None:
        """Handle a follower's answer to a chunk; a next index above 0 means that the install is done."""
        if peer not in self._progress:
            return
        progress = self._progress[peer]
        self._note_answer(progress, number)
        sender = progress.sender
        if sender is None or sender.index != body["index"]:
            return
        if body["next_index"] > 0:
            logger.info("snapshot_sent peer=%s index=%d", peer, sender.index)
            progress.restarted_at = self._outbox.number
            self._probe(progress, body["next_index"])
        else:
            sender.on_answer(body["offset"])

    def _note_answer(self, progress: Progress, number: int) -> None:
        progress.answered_at = self._clock.now()
        if number > progress.answered:
            progress.answered = number
        unanswered = progress.unanswered
        while unanswered and unanswered[0][0] <= number:
            unanswered.popleft()

    def snapshot_in_use(self) -> int | None:
        """Return the index of the oldest snapshot from which a follower goes on; None if nobody does."""
        now = self._clock.now()
        return min(
            (
                progress.snapshot_index
                for peer, progress in self._progress.items()
                if progress.snapshot_index
                and (peer in self.connected or now - progress.answered_at < progress.returns_within_s)
            ),
            default=None,
        )

    def quorum_answered(self, number: int) -> bool:
        """Whether a majority, this replica included, answered an append with this number or a later one."""
        count = 1 + sum(self._progress[peer].answered >= number for peer in self._voters)
        return 2 * count > len(self._voters) + 1

    def is_majority_with(self, peer: str) -> bool:
        """Whether this replica and that one are a majority of the voters."""
        return peer in self._voters and len(self._voters) <= 2

    def most_advanced(self, among: Collection[str]) -> str | None:
        """Return who of these voters holds most of the log, and is connected."""
        voters = self.connected.intersection(self._voters, among)
        return max(voters, key=lambda peer: (self.match_index(peer), peer), default=None)
