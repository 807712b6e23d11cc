"""Planted resource leaks, which show once the cluster is idle and would stop it after days."""

from collections.abc import Iterator
from typing import Any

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
from tests.simulation.broken.registry import patched, variant

# In replicas.


@variant
def step_down_leaks_pending_bytes() -> Iterator[None]:
    """A deposed leader keeps counting the bytes that were in flight, and eventually rejects all writes."""
    demote = Batcher.demote

    def broken(self: Any) -> None:
        pending_bytes = self.pending_bytes
        demote(self)
        self.pending_bytes = pending_bytes

    with patched(Batcher, demote=broken):
        yield


@variant
def step_down_leaks_pending_reads() -> Iterator[None]:
    """A deposed leader keeps counting the reads that were pending, and eventually rejects all reads."""

    def broken(self: Any) -> None:
        self.queued = []

    with patched(ReadBarrier, demote=broken):
        yield


@variant
def only_one_snapshot_per_start() -> Iterator[None]:
    """A replica writes one snapshot after it starts, and never compacts its log again."""
    begin = Compaction.start_snapshot

    def broken(self: Any) -> Any:
        return begin(self) if self._task is None else self._task

    with patched(Compaction, start_snapshot=broken):
        yield


@variant
def compacted_segments_not_deleted() -> Iterator[None]:
    """The log is compacted in memory, but its segments are not deleted."""
    with patched(Journal, _retire=lambda self: setattr(self, "_compacted", False)):
        yield


@variant
def sent_snapshot_stays_open() -> Iterator[None]:
    """The leader does not close a snapshot after sending it."""
    with patched(SnapshotSender, close=lambda self: None):
        yield


@variant
def partial_received_snapshot_not_deleted() -> Iterator[None]:
    """A follower leaves the partial file of an interrupted snapshot transfer on disk."""

    def broken(self: Any) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()

    with patched(SnapshotReceiver, discard=broken):
        yield


@variant
def interrupted_snapshot_stays_open() -> Iterator[None]:
    """A follower leaks the open file of an interrupted snapshot transfer when the next one starts."""
    with patched(Follower, abort_snapshot_receive=lambda self: setattr(self, "_receiver", None)):
        yield


@variant
def partial_written_snapshot_not_deleted() -> Iterator[None]:
    """A replica leaves a partial snapshot on disk when the write fails for lack of space."""
    with patched(SnapshotStore, _remove_quietly=lambda self, path: None):
        yield


@variant
def session_nonces_leak() -> Iterator[None]:
    """A replica keeps the nonces of ended sessions."""
    end = Machine._end_sessions

    def broken(self: Any, sessions: Any) -> None:
        nonces = dict(self._by_nonce)
        end(self, sessions)
        self._by_nonce.update(nonces)

    with patched(Machine, _end_sessions=broken):
        yield


# In clients.


@variant
def loss_callbacks_leak() -> Iterator[None]:
    """The client keeps the loss callback of every lock that it has held in a session."""
    with patched(Core, forget=lambda self, key: None):
        yield


@variant
def closed_connections_still_monitored() -> Iterator[None]:
    """The client keeps monitoring closed connections."""
    with patched(Heartbeat, stop=lambda self: self._keep_alive_timer.cancel()):
        yield


@variant
def wait_results_not_acknowledged() -> Iterator[None]:
    """The client does not acknowledge wait results that carry no loan, so the replicas keep them."""
    acknowledge = SessionState.acknowledge

    def broken(self: Any, call: Any, *, took: bool = False) -> None:
        acknowledge(self, call, took=took)
        if not (took and call.operation.lends):
            self.to_confirm.pop(call.sequence, None)

    with patched(SessionState, acknowledge=broken):
        yield


@variant
def cancelled_call_drops_acknowledgments() -> Iterator[None]:
    """Acknowledgements piggybacked on a call are lost if it is cancelled before it reaches the log."""

    def broken(self: Any, call: Any) -> None:
        call.piggybacked = {}
        cancel(self, call)

    cancel = SessionState.cancel
    with patched(SessionState, cancel=broken):
        yield


@variant
def waits_of_broken_connections_unconfirmed() -> Iterator[None]:
    """If the connection breaks before the client learns that a call waits, the result stays
    unacknowledged.
    """
    with patched(Call, miss_waiting=lambda call: None):
        yield


@variant
def log_retained_after_follower_catches_up() -> Iterator[None]:
    """The leader keeps retaining its log from a follower's snapshot index after the follower has caught
    up.
    """
    on_append_reply = Replication.on_append_reply

    def broken(replication: Any, peer: str, response: Any) -> None:
        progress = replication._progress.get(peer)
        before = 0 if progress is None else progress.snapshot_index
        on_append_reply(replication, peer, response)
        if before:
            progress.snapshot_index = before

    with patched(Replication, on_append_reply=broken):
        yield
