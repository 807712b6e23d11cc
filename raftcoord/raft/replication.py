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
  4. `quorum_acked(n)` is true only if a majority answered an append numbered n or above in this term.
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
RECONNECT_GRACE_S: Final = 60.0
INSTALLED_BYTES_PER_S: Final = 4 * 1024 * 1024  # at least, also on a slow machine
CHUNKS_IN_FLIGHT: Final = 4
APPEND_ENTRIES: Final = 10_000  # those of an idle cluster are tiny, and a message has at most `m.ENTRIES_MAX`


class SnapshotSender:
    """Sends a durable snapshot in chunks to one follower that is too far behind for the log."""

    def __init__(self, reader: SnapshotReader, chunk_bytes: int) -> None:
        self._reader = reader
        self._chunk_bytes = chunk_bytes
        self._sent_bytes = 0
        self._acked_bytes = 0

    def __repr__(self) -> str:
        return (
            f"<SnapshotSender index={self.index} sent={self._sent_bytes} "
            f"answered={self._acked_bytes} size={self._reader.size_bytes}>"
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
        limit = self._acked_bytes + CHUNKS_IN_FLIGHT * self._chunk_bytes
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

    def on_ack(self, offset: int) -> None:
        """Handle the offset that the follower expects next; if it went back, continue from there."""
        if offset < self._acked_bytes:
            self._sent_bytes = offset
        self._acked_bytes = min(offset, self._sent_bytes)

    def rewind(self) -> None:
        """Send unanswered chunks again."""
        self._sent_bytes = self._acked_bytes

    def close(self) -> None:
        self._reader.close()


class ProgressState(Enum):
    """What a follower is sent next."""

    PROBE = auto()
    REPLICATE = auto()
    SNAPSHOT = auto()


_REPLICATE: Final = ProgressState.REPLICATE  # for each write: Python takes long to find a member of an enum


class Progress(msgspec.Struct):
    """The leader's knowledge of one follower in this leadership."""

    next_index: int  # of the next entry to send
    last_response_at: float  # or when it began to count
    state: ProgressState = ProgressState.PROBE
    match_index: int = 0  # up to there, its log is the leader's
    sent_commit_index: int = 0  # the commit index in the newest append
    in_flight: deque[tuple[int, int]] = msgspec.field(default_factory=deque)  # appends: number and bytes
    acked_number: int = 0  # newest append that the follower answered
    reset_number: int = 0  # newest number sent when the follower last asked to start again
    sender: SnapshotSender | None = None
    chunk_number: int = 0  # of the newest chunk sent
    snapshot_index: int = 0  # of the snapshot that it was given, until it has all behind that
    reconnect_grace_s: float = RECONNECT_GRACE_S  # while it installs that snapshot
    catch_up_index: int = 0  # the end of the log when all of it was sent behind that snapshot
    first_append_past_acked: int = (
        0  # the first append behind what the follower must hold; 0 if there was none
    )

    @property
    def has_room(self) -> bool:
        """Whether another append may be sent before the next answer."""
        in_flight = self.in_flight
        if not in_flight:
            return True
        if self.state is not _REPLICATE:
            return False
        return len(in_flight) < WINDOW and sum(map(itemgetter(1), in_flight)) < WINDOW_BYTES_MAX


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
        self.is_sole_voter = True
        self._is_heartbeat_due = False
        self.heartbeat_at = 0.0
        self._progress: dict[str, Progress] = {}
        self._acked_before_restart: dict[
            str, int
        ] = {}  # by follower: what it acknowledged before it was restarted
        self._boot_ids: dict[str, str] = {}  # by replica: its start when it was connected last
        self.connected: set[str] = set()
        self._refused_index = 0  # of the newest snapshot that a follower has refused
        self.handlers: dict[str, m.Handler] = {
            m.APPEND_REPLY: self._on_response,
            m.SNAPSHOT_REPLY: self._on_response,
            m.SNAPSHOT_REFUSED: self._on_snapshot_refused,
            m.LOG_REPAIRED: self._on_log_repaired,
        }

    def __repr__(self) -> str:
        return f"<Replication connected={sorted(self.connected)}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether every follower has answered all that it was sent, and none goes on from a snapshot."""
        return not any(
            progress.in_flight or progress.sender or progress.snapshot_index
            for progress in self._progress.values()
        )

    def set_members(self, *, voters: Collection[str], learners: Collection[str]) -> None:
        """Send to these from now on, and count the voters."""
        self._voters, self._peers = sorted(voters), sorted([*voters, *learners])
        self.is_sole_voter = not voters
        for peer in [peer for peer in self._progress if peer not in self._peers]:
            self.reset_progress(peer)
            del self._progress[peer]
        for peer in self._peers:
            if peer not in self._progress:
                self._progress[peer] = self._initial_progress()
        self._prune_departed_peers()

    def _initial_progress(self) -> Progress:
        """Return what a leader begins with: it tries to append behind its own log."""
        return Progress(self._journal.last_index + 1, self._clock.now(), reset_number=self._outbox.number)

    def reset(self) -> None:
        """A leadership began or ended: forget everything about the followers."""
        self._acked_before_restart.clear()
        for peer in self._peers:
            self.reset_progress(peer)
            self._progress[peer] = self._initial_progress()
        self.request_heartbeat()

    def peer_up(self, peer: str, boot_id: str) -> None:
        """A replica is connected; `start` is new whenever it was started."""
        is_same = self._boot_ids.get(peer) == boot_id
        if not is_same:
            self._boot_ids[peer] = boot_id
            self._on_peer_restarted(peer)
        self.reset_progress(peer)
        self.connected.add(peer)
        progress = self._progress.get(peer)
        if is_same and progress is not None and progress.snapshot_index >= self._journal.first_index:
            # It may have the snapshot, and be busy with it: ask that first. If not, it gets another one.
            progress.next_index = max(progress.snapshot_index + 1, progress.next_index)

    def peer_down(self, peer: str) -> None:
        """The connection to a replica has ended."""
        self.connected.discard(peer)
        self.reset_progress(peer)
        self._prune_departed_peers()

    def _prune_departed_peers(self) -> None:
        """Remember only members, and replicas that are connected."""
        tables: tuple[dict[str, Any], ...] = (self._boot_ids, self._acked_before_restart)
        for table in tables:
            for gone in table.keys() - self._progress.keys() - self.connected:
                del table[gone]

    def reset_progress(self, peer: str) -> None:
        """What was sent to a follower may be lost, and answers to it may still come."""
        if peer not in self._progress:
            return
        before = self._progress[peer]
        if before.sender is not None:
            before.sender.close()
        self._progress[peer] = Progress(
            next_index=before.next_index,
            last_response_at=before.last_response_at,
            match_index=before.match_index,
            reset_number=self._outbox.number,
            snapshot_index=before.snapshot_index,
            reconnect_grace_s=before.reconnect_grace_s,
        )

    def _on_peer_restarted(self, peer: str) -> None:
        """A follower was started anew. It must still hold all that it acknowledged in this leadership."""
        acked_index = self._acked_before_restart[peer] = max(
            self._acked_before_restart.get(peer, 0), self.match_index(peer)
        )
        progress = self._progress.get(peer)
        if progress is not None:
            progress.match_index = 0
            if acked_index:
                # Ask for that very entry: behind it, a whole log may still have those of an earlier leader.
                progress.next_index = acked_index + 1

    # The leader's log.

    def tick(self) -> None:
        """Advance the commit index, run check quorum, and request a heartbeat if one is due."""
        self.advance_commit_index()
        now = self._clock.now()
        if self._check_quorum(now) and now > self.heartbeat_at:
            self.request_heartbeat()

    def _check_quorum(self, now: float) -> bool:
        """Step down and return False unless a quorum has responded recently (thesis, 6.2)."""
        silent = [
            peer for peer in self._voters if self._progress[peer].last_response_at <= now - self._timeout_s
        ]
        if 2 * len(silent) > len(self._voters):
            self._core.step_down()
            return False
        return True

    def advance_commit_index(self) -> None:
        """Commit what a majority holds (invariant 5)."""
        journal = self._journal
        match_indexes = sorted([self._progress[peer].match_index for peer in self._voters])
        index = match_indexes[len(match_indexes) // 2] if match_indexes else journal.last_index
        if index > journal.commit_index and journal.term_at(index) == self._core.term:
            journal.commit_index = index

    def match_index(self, peer: str) -> int:
        """Return up to where the log of a follower is known to be the leader's; 0 for others."""
        progress = self._progress.get(peer)
        return 0 if progress is None else progress.match_index

    def is_up_to_date(self, peer: str) -> bool:
        """Whether a follower was sent the whole log, and is known to hold nothing that is not committed."""
        progress, journal = self._progress.get(peer), self._journal
        return progress is None or (
            progress.match_index <= journal.commit_index and progress.next_index > journal.last_index
        )

    # Who answers.

    def last_response_at(self, peer: str) -> float:
        """Return when a member last answered this leader, or when it began to count."""
        progress = self._progress.get(peer)
        return float("-inf") if progress is None else progress.last_response_at

    def take_refused_snapshot_index(self) -> int:
        """Return the index of the newest snapshot that was refused since the last call; 0 if none was."""
        refused, self._refused_index = self._refused_index, 0
        return refused

    # Sending.

    def request_heartbeat(self) -> int:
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

    def send_commit_index(self, peer: str) -> None:
        """Send a follower an empty append now, unless it was told how far the log is committed."""
        if self._progress[peer].sent_commit_index < self._journal.commit_index:
            self._send_append(peer, [], self._heartbeat_position(peer))

    def send_timeout_now(self, peer: str) -> None:
        """Have a follower that holds the whole log start an election at once."""
        self._outbox.put(peer, {"type": m.TIMEOUT_NOW, "term": self._core.term})

    def _heartbeat_position(self, peer: str) -> int:
        journal = self._journal
        return max(min(self._progress[peer].next_index - 1, journal.last_index), journal.first_index)

    def _send_to(self, peer: str) -> bool:
        progress, log = self._progress[peer], self._journal.entries
        first, last = log[0][1], log[-1][1]
        is_plain = progress.state is _REPLICATE and not (progress.in_flight or progress.snapshot_index)
        if is_plain and first < progress.next_index == last:
            progress.in_flight.append((self._send_append(peer, [log[-1]], last - 1), len(log[-1][0])))
            progress.next_index = last + 1  # as after most turns: one new entry
            return True
        next_index = min(progress.next_index, last + 1)
        if next_index <= first:
            progress.state = ProgressState.SNAPSHOT
            return self._send_snapshot(peer, progress)
        if progress.state is ProgressState.SNAPSHOT:
            self._become_probe(progress, next_index)
        sent = False
        while next_index <= last and progress.has_room:
            entries, size_bytes = self._entries_from(next_index)
            number = self._send_append(peer, entries, next_index - 1)
            progress.in_flight.append((number, size_bytes))
            next_index += len(entries)
            sent = True
        if progress.snapshot_index and next_index > last:
            progress.catch_up_index = progress.catch_up_index or last
        progress.next_index = next_index
        return sent

    def _become_probe(self, progress: Progress, next_index: int) -> None:
        """Find out whether a follower has the log up to there; it gets no snapshot any more."""
        progress.state, progress.next_index = ProgressState.PROBE, next_index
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
        progress.sent_commit_index = self._journal.commit_index
        if self._acked_before_restart and previous > self._acked_before_restart.get(peer, previous):
            progress.first_append_past_acked = progress.first_append_past_acked or number
        return number

    def _send_snapshot(self, peer: str, progress: Progress) -> bool:
        if progress.sender is None:
            if self._store.latest is None:
                return False
            progress.sender = SnapshotSender(self._store.open_reader(), self._chunk_bytes)
            index = progress.sender.index
            if progress.snapshot_index < self._journal.first_index:
                progress.snapshot_index = index  # else it may yet go on from the older one
            progress.reconnect_grace_s = (
                RECONNECT_GRACE_S + progress.sender.size_bytes / INSTALLED_BYTES_PER_S
            )
            progress.catch_up_index = 0
            logger.info("snapshot_sending peer=%s index=%d", peer, progress.sender.index)
        bodies = progress.sender.next_chunks()
        for body in bodies:
            chunk = {"type": m.SNAPSHOT_CHUNK, "term": self._core.term, **body}
            progress.chunk_number = self._outbox.put(peer, chunk)
        return bool(bodies)

    # Answers.

    def _on_response(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        echo = envelope["echo"]
        if self._core.is_leader and echo is not None and echo[0] == self._core.term:
            handle = self.on_append_reply if body["type"] == m.APPEND_REPLY else self.on_snapshot_reply
            handle(peer, echo[1], body)

    def _on_log_repaired(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        """A follower knows that it lacks what it acknowledged: its disk was damaged."""
        self._acked_before_restart.pop(peer, None)

    def _on_snapshot_refused(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        """A follower has got all of a snapshot, and it does not verify: give it the next one."""
        logger.warning("snapshot_refused_by peer=%s index=%d", peer, body["index"])
        self._refused_index = body["index"]
        self.reset_progress(peer)

    def on_append_reply(self, peer: str, number: int, body: m.Body) -> None:
        """Handle a follower's answer to append `number`. One that was removed meanwhile does not count."""
        progress, next_index = self._progress.get(peer), body["next_node_idx"]
        if progress is None:
            return
        if next_index > self._journal.last_index + 1:
            logger.error("reply_beyond_log peer=%s next_index=%d", peer, next_index)
            return
        if not body["success"]:
            self._on_append_rejected(peer, progress, number, next_index)
            return
        if self._acked_before_restart and next_index > self._acked_before_restart.get(peer, 0):
            self._acked_before_restart.pop(peer, None)  # it does: from now on it may ask to start again
        self._record_response(progress, number)
        if progress.state is not _REPLICATE and progress.state is ProgressState.PROBE:
            progress.state = _REPLICATE
        if progress.match_index < next_index - 1:
            progress.match_index = next_index - 1
            if progress.next_index < next_index:  # what is under way is not sent twice
                progress.next_index = next_index
        if progress.catch_up_index and progress.match_index >= progress.catch_up_index:
            progress.snapshot_index = progress.catch_up_index = 0

    def _on_append_rejected(self, peer: str, progress: Progress, number: int, next_index: int) -> None:
        """A follower asks to start again at an index."""
        acked_index, is_new = self._acked_before_restart.get(peer, 0), number > progress.reset_number
        if is_new and self._journal.first_index <= acked_index and next_index <= acked_index:
            if not progress.first_append_past_acked or number < progress.first_append_past_acked:
                logger.error("follower_has_older_folder peer=%s next_index=%d", peer, next_index)
                self._outbox.put(peer, {"type": m.ROLLED_BACK})
                return
            # Its log may differ only behind that, where it has entries of an earlier leader: ask again.
            next_index, progress.first_append_past_acked = acked_index + 1, 0
        self._record_response(progress, number)
        if not is_new:
            return  # to a message from before the restart: it would undo the back-off
        progress.reset_number = self._outbox.number
        progress.in_flight.clear()
        if progress.sender is not None and number > progress.chunk_number:
            # Answers keep their order, so the follower has dropped a chunk without one: it was installing
            # that snapshot, or one of an earlier leader. Without this, the transfer would hang for ever.
            progress.sender.rewind()
        progress.next_index = next_index
        if progress.state is ProgressState.REPLICATE:
            progress.state = ProgressState.PROBE
        if progress.catch_up_index and progress.match_index >= progress.catch_up_index:
            progress.snapshot_index = progress.catch_up_index = 0

    def on_snapshot_reply(self, peer: str, number: int, body: m.Body) -> None:
        """Handle a follower's answer to a chunk; a next index above 0 means that the install is done."""
        if peer not in self._progress:
            return
        progress = self._progress[peer]
        self._record_response(progress, number)
        sender = progress.sender
        if sender is None or sender.index != body["index"]:
            return
        if body["next_index"] > 0:
            logger.info("snapshot_sent peer=%s index=%d", peer, sender.index)
            progress.reset_number = self._outbox.number
            self._become_probe(progress, body["next_index"])
        else:
            sender.on_ack(body["offset"])

    def _record_response(self, progress: Progress, number: int) -> None:
        progress.last_response_at = self._clock.now()
        if number > progress.acked_number:
            progress.acked_number = number
        in_flight = progress.in_flight
        while in_flight and in_flight[0][0] <= number:
            in_flight.popleft()

    def snapshot_in_use(self) -> int | None:
        """Return the index of the oldest snapshot from which a follower goes on; None if nobody does."""
        now = self._clock.now()
        return min(
            (
                progress.snapshot_index
                for peer, progress in self._progress.items()
                if progress.snapshot_index
                and (peer in self.connected or now - progress.last_response_at < progress.reconnect_grace_s)
            ),
            default=None,
        )

    def quorum_acked(self, number: int) -> bool:
        """Whether a majority, this replica included, answered an append with this number or a later one."""
        count = 1 + sum(self._progress[peer].acked_number >= number for peer in self._voters)
        return 2 * count > len(self._voters) + 1

    def forms_quorum_with(self, peer: str) -> bool:
        """Whether this replica and that one are a majority of the voters."""
        return peer in self._voters and len(self._voters) <= 2

    def most_up_to_date(self, among: Collection[str]) -> str | None:
        """Return who of these voters holds most of the log, and is connected."""
        voters = self.connected.intersection(self._voters, among)
        return max(voters, key=lambda peer: (self.match_index(peer), peer), default=None)
