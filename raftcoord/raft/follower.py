"""The follower's side of replication: a leader's appends go into the log, and its snapshots replace that.

Invariants (`tests/unit/raft/test_follower.py` cites them):
  1. Entries that match the leader's are never truncated, and nothing at or below the commit index ever is.
  2. A positive answer to an append covers exactly the entries that were compared with that append.
  3. The commit index never passes the last entry that was verified to match the leader's log.
  4. A snapshot never replaces newer state: it must end above the commit index, with an entry that the log
     does not have.
  5. The old snapshot stays valid until the new one is verified and durable; the log is reset only then.
  6. During an install no entry is added to the log.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Coroutine
from contextlib import closing
from typing import Any

from raftcoord.peers import messages as m
from raftcoord.raft.elections import Elections
from raftcoord.raft.interface import Role, StateMachine
from raftcoord.raft.outbox import Outbox
from raftcoord.raft.pysyncobj_adapter import RaftCore
from raftcoord.storage.errors import FatalError
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.snapshot.store import SnapshotDamaged, SnapshotMeta, SnapshotReceiver, SnapshotStore

logger = logging.getLogger(__name__)


class Follower:
    """What one replica does with the messages of its leader.

    Args:
        spawn: runs a coroutine as a task of the engine; an exception in it stops the engine.
        installed: called when state machine and log are at a new snapshot.

    Attributes:
        is_installing: a snapshot has arrived, and replaces state and log.
        handlers: for the messages of a leader, by type.
    """

    def __init__(
        self,
        core: RaftCore,
        elections: Elections,
        journal: Journal,
        store: SnapshotStore,
        state_machine: StateMachine,
        outbox: Outbox,
        *,
        spawn: Callable[[Coroutine[Any, Any, None]], object],
        on_installed: Callable[[SnapshotMeta], None],
    ) -> None:
        self._core, self._elections, self._journal, self._store = core, elections, journal, store
        self._state_machine, self._outbox = state_machine, outbox
        self._spawn, self._on_installed = spawn, on_installed
        self._receiver: SnapshotReceiver | None = None
        self._sender_name: str  # of the snapshot that is coming in
        self.is_installing = False
        self.handlers: dict[str, m.Handler] = {
            m.APPEND: self._on_append,
            m.SNAPSHOT_CHUNK: self._on_snapshot_chunk,
        }

    def __repr__(self) -> str:
        return f"<Follower installing={self.is_installing} receiver={self._receiver}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no snapshot is coming in, and no file is kept for one."""
        return not self.is_installing and self._receiver is None

    def _on_append(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        if not self._elections.accept_leader(peer, body["term"], committed=body["commit_index"]):
            return
        if self.is_installing:
            reply = append_reply(self._journal.last_index + 1, success=False)
        else:
            reply = append_entries(self._journal, peer, body)
            if self._receiver is not None and reply["success"]:
                self.abort_snapshot_receive()  # of an earlier leader, whose log was shorter
        self._outbox.put(peer, reply, [body["term"], envelope["number"]])

    # Snapshots.

    def _on_snapshot_chunk(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        # The next append says how far the leader has committed really.
        if not self._elections.accept_leader(peer, body["term"], committed=body["index"] + 1):
            return
        reply = self._receive_chunk(peer, body)
        if reply is not None:
            self._outbox.put(peer, {"type": m.SNAPSHOT_REPLY, **reply}, [body["term"], envelope["number"]])

    def _receive_chunk(self, peer: str, body: m.Body) -> m.Body | None:
        """Handle one chunk; return the answer, or None if that comes after the install."""
        if self.is_installing:
            return None
        index, term = body["index"], body["index_term"]
        next_index = self._next_index_if_redundant(index, term)
        if next_index:
            self.abort_snapshot_receive()
            return {"index": index, "offset": 0, "next_index": next_index}
        receiver = self._receiver_for(peer, body)
        if receiver is None:
            return {"index": index, "offset": 0, "next_index": 0}
        receiver.add(body["offset"], body["data"])
        if not receiver.complete:
            return {"index": index, "offset": receiver.received_bytes, "next_index": 0}
        self._receiver, self.is_installing = None, True
        self._spawn(self._install(peer, receiver))
        return None

    def _next_index_if_redundant(self, index: int, term: int) -> int:
        journal = self._journal
        if index <= journal.commit_index:
            return journal.commit_index + 1
        if journal.first_index <= index <= journal.last_index and journal.term_at(index) == term:
            # The same entry means the same log up to there, all of it committed: keep the log and go on.
            journal.commit_index = index
            return index + 1
        return 0

    def _receiver_for(self, peer: str, body: m.Body) -> SnapshotReceiver | None:
        receiver = self._receiver
        if body["offset"] == 0:
            self.abort_snapshot_receive()
            self._sender_name = peer
            self._receiver = receiver = self._store.receive(
                index=body["index"], term=body["index_term"], size_bytes=body["size_bytes"]
            )
            logger.info("snapshot_receiving peer=%s index=%d", peer, body["index"])
        if receiver is None or self._sender_name != peer:
            return None
        same = (receiver.index, receiver.term) == (body["index"], body["index_term"])
        return receiver if same else None

    def abort_snapshot_receive(self) -> None:
        """Give up the snapshot that is coming in, if there is one."""
        if self._receiver is not None:
            self._receiver.discard()
            self._receiver = None

    async def _install(self, peer: str, receiver: SnapshotReceiver) -> None:
        try:
            meta = await self._store.install(receiver)
        except SnapshotDamaged as error:
            logger.warning("snapshot_refused peer=%s error=%s", peer, error)
            self.is_installing = False
            # A leader of release 0.1.0 closes the connection for this, and begins again as it would anyway.
            self._outbox.put(peer, {"type": m.SNAPSHOT_REFUSED, "index": receiver.index})
            return
        try:
            if self._core.role is Role.LEADER or self._journal.commit_index >= meta.index:
                return  # the store keeps it, and the newer log goes on
            with closing(self._store.read()) as chunks:
                self._state_machine.restore(chunks)
        except ValueError as error:
            raise FatalError(f"the snapshot of {peer} at index {meta.index} is unusable: {error}") from error
        finally:
            self.is_installing = False
        self._journal.reset_to(meta.index, meta.term)
        logger.info("snapshot_installed peer=%s index=%d", peer, meta.index)
        self._on_installed(meta)


def append_entries(journal: Journal, leader: str, body: m.Body) -> m.Body:
    """Add the entries that the log lacks, commit what the leader has committed, and return the answer.

    Raises:
        FatalError: the leader asks to replace committed entries.
    """
    log, commit = journal.entries, journal.commit_index
    first, last = log[0][1], log[-1][1]
    previous, entries = body["prevLogIdx"], body["entries"]
    if previous > last:
        return append_reply(last + 1, success=False)
    if previous > commit and log[previous - first][2] != body["prevLogTerm"]:
        return append_reply(commit + 1, success=False)  # all entries up to the commit index match
    match, matched_count = previous, 0
    for _, index, term in entries:
        if index > commit and (index > last or log[index - first][2] != term):
            break
        match, matched_count = index, matched_count + 1
    if matched_count < len(entries):  # else the log has all of them, and perhaps later ones, which stay
        if match < commit:
            raise FatalError(
                f"leader {leader} asks to replace the committed entry {match + 1} (commit index {commit}): "
                "this replica's log and that of its leader have diverged"
            )
        if match < last:
            journal.truncate(match + 1 - first)
        for entry in entries[matched_count:]:
            journal.add(*entry)
        match = entries[-1][1]
    journal.commit_index = max(commit, min(body["commit_index"], match))
    return append_reply(match + 1, success=True)


def append_reply(next_index: int, *, success: bool) -> m.Body:
    """Return the answer that names the entry to continue with."""
    return {"type": m.APPEND_REPLY, "next_node_idx": next_index, "reset": not success, "success": success}
