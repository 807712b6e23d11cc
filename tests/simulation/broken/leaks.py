"""Broken variants: what is left over when all work is done, and would stop a cluster after days."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from broken.registry import patched, variant
from raftcoord.client.core import Core
from raftcoord.client.session.call import Call
from raftcoord.client.session.keepalive import Heartbeat
from raftcoord.client.session.state import SessionState
from raftcoord.machine.machine import Machine
from raftcoord.raft.compaction import Compaction
from raftcoord.raft.follower import Follower
from raftcoord.raft.replication import Replication, SnapshotSender
from raftcoord.server.api.read_barrier import ReadBarrier
from raftcoord.server.proposals.batcher import Batcher
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.snapshot.store import SnapshotStore
from raftcoord.storage.snapshot.transfer import SnapshotReceiver

# In replicas.


@variant
def commands_of_the_deposed_stay_counted() -> Iterator[None]:
    """A leader that is deposed goes on counting the bytes that were on their way: one day it refuses all."""
    demote = Batcher.demote

    def broken(self: Any) -> None:
        pending_bytes = self.pending_bytes
        demote(self)
        self.pending_bytes = pending_bytes

    with patched(Batcher, demote=broken):
        yield


@variant
def reads_of_the_deposed_stay_counted() -> Iterator[None]:
    """A leader that is deposed goes on counting the reads that waited: one day it refuses all."""

    def broken(self: Any) -> None:
        self.queued = []

    with patched(ReadBarrier, demote=broken):
        yield


@variant
def one_snapshot_for_each_start() -> Iterator[None]:
    """A replica writes one snapshot after it has started, and its log is never compacted again."""
    begin = Compaction.start_snapshot

    def broken(self: Any) -> Any:
        return begin(self) if self._task is None else self._task

    with patched(Compaction, start_snapshot=broken):
        yield


@variant
def journal_files_stay() -> Iterator[None]:
    """The log is compacted in memory, and its files are not removed."""
    with patched(Journal, _retire=lambda self: setattr(self, "_compacted", False)):
        yield


@variant
def sent_snapshot_stays_open() -> Iterator[None]:
    """A leader does not close the snapshot that it has sent."""
    with patched(SnapshotSender, close=lambda self: None):
        yield


@variant
def half_received_snapshots_stay() -> Iterator[None]:
    """A follower that gives up a snapshot which was cut off leaves what it had of it on its disk."""

    def broken(self: Any) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()

    with patched(SnapshotReceiver, discard=broken):
        yield


@variant
def cut_off_snapshots_stay_open() -> Iterator[None]:
    """A follower that receives another snapshot forgets the file of the one that was cut off."""
    with patched(Follower, abort_snapshot_receive=lambda self: setattr(self, "_receiver", None)):
        yield


@variant
def half_written_snapshots_stay() -> Iterator[None]:
    """A replica that fails to write a snapshot, as its disk is full, leaves half of it there."""
    with patched(SnapshotStore, _remove_quietly=lambda self, path: None):
        yield


@variant
def names_of_ended_sessions_stay() -> Iterator[None]:
    """A replica remembers the nonces of sessions that have ended."""
    end = Machine._end_sessions

    def broken(self: Any, sessions: Any) -> None:
        nonces = dict(self._by_nonce)
        end(self, sessions)
        self._by_nonce.update(nonces)

    with patched(Machine, _end_sessions=broken):
        yield


# In clients.


@variant
def released_locks_are_remembered() -> Iterator[None]:
    """A client keeps a note of each lock that it ever held in a session, to tell of its loss."""
    with patched(Core, forget=lambda self, key: None):
        yield


@variant
def silence_watched_for_ever() -> Iterator[None]:
    """A client goes on watching connections that have ended."""
    with patched(Heartbeat, stop=lambda self: self._keep_alive_timer.cancel()):
        yield


@variant
def answers_of_waits_kept() -> Iterator[None]:
    """A client does not confirm the answers of waits that lend nothing: the replicas keep them."""
    acknowledge = SessionState.acknowledge

    def broken(self: Any, call: Any, *, took: bool = False) -> None:
        acknowledge(self, call, took=took)
        if not (took and call.operation.lends):
            self.to_confirm.pop(call.sequence, None)

    with patched(SessionState, acknowledge=broken):
        yield


@variant
def confirmations_go_with_cancelled_calls() -> Iterator[None]:
    """What a call was to confirm is forgotten if the call is cancelled, and never reached the log."""

    def broken(self: Any, call: Any) -> None:
        call.piggybacked = {}
        cancel(self, call)

    cancel = SessionState.cancel
    with patched(SessionState, cancel=broken):
        yield


@variant
def waits_of_broken_connections_unconfirmed() -> Iterator[None]:
    """If the connection breaks before a client hears that its call waits, it never confirms the answer."""
    with patched(Call, miss_waiting=lambda call: None):
        yield


@variant
def log_is_held_for_who_has_caught_up() -> Iterator[None]:
    """A leader keeps its log from a follower's snapshot on, also after that follower has caught up."""
    on_append_reply = Replication.on_append_reply

    def broken(replication: Any, peer: str, number: int, body: Any) -> None:
        progress = replication._progress.get(peer)
        before = 0 if progress is None else progress.snapshot_index
        on_append_reply(replication, peer, number, body)
        if before:
            progress.snapshot_index = before

    with patched(Replication, on_append_reply=broken):
        yield
