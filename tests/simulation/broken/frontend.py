"""Planted bugs in a replica's responses to clients and in session expiry."""

from collections.abc import Iterator
from typing import Any

from raftcoord.raft.engine import RaftEngine
from raftcoord.raft.read_index import FollowerReadRounds, LeaderReadRounds, ReadRounds
from raftcoord.raft.replication import Replication
from raftcoord.server.api.control import Control
from raftcoord.server.api.handshake import HelloHandler
from raftcoord.server.leader.session_expiry import SessionExpirer
from raftcoord.server.net.connection import Connection
from raftcoord.server.proposals.batcher import Batcher
from raftcoord.server.replica import ReplicaServer
from tests.simulation.broken.registry import patched, variant

# Session TTL.


@variant
def session_idle_since_connect() -> Iterator[None]:
    """After a disconnect, a session counts as idle since the connection was opened."""

    def broken(expirer: Any, connection: Any) -> None:
        entry = expirer.entries.get(connection.session)
        if entry is not None and entry.connection is connection:
            entry.connection = None

    with patched(SessionExpirer, detach=broken):
        yield


@variant
def old_connection_close_detaches_session() -> Iterator[None]:
    """When a client's old connection finally closes, its session is detached from the new one."""

    def broken(expirer: Any, connection: Any) -> None:
        entry = expirer.entries.get(connection.session)
        if entry is not None:
            entry.connection = None
            entry.renewed_at = max(entry.renewed_at, connection.last_received_at)

    with patched(SessionExpirer, detach=broken):
        yield


# Memory.


@variant
def incomplete_frames_not_counted() -> Iterator[None]:
    """Incomplete frames from clients do not count towards the memory limit."""
    with patched(Connection, _account_buffer=lambda connection: None):
        yield


# Reads.


@variant
def reads_without_quorum_round() -> Iterator[None]:
    """A replica that believes it is the leader serves reads without confirming that with a quorum."""

    def broken(engine: Any, token: object) -> bool:
        engine._events.reads.append(token)
        engine._tick_requested = True
        return bool(engine.is_ready_leader)

    with patched(RaftEngine, read_barrier=broken):
        yield


@variant
def reads_join_in_flight_round() -> Iterator[None]:
    """A read is confirmed by a heartbeat round that started before the read arrived."""
    begin = ReadRounds._open_round

    def broken(self: Any, number: int, index: int | None) -> None:
        begin(self, self.in_flight[-1].number if self.in_flight else number, index)

    with patched(LeaderReadRounds, _open_round=broken):
        yield


@variant
def first_responders_confirm_later_rounds() -> Iterator[None]:
    """A round that asks only the first responders counts their responses to the round that chose them."""
    request = Replication.request_read_round

    def broken(self: Any) -> int:
        number = request(self)
        return int(self.first_responders._first_number) if self._omitted else number

    with patched(Replication, request_read_round=broken):
        yield


@variant
def reads_join_in_flight_read_index() -> Iterator[None]:
    """On a follower, a ReadIndex response also confirms the reads of later requests."""

    def broken(self: Any, peer: str, envelope: Any, body: Any) -> None:
        if self.in_flight and self.in_flight[0].number <= body["number"]:
            for each in self.in_flight:
                each.index = each.index or body["index"]

    with patched(FollowerReadRounds, on_read_index_response=broken):
        yield


@variant
def read_index_without_quorum_round() -> Iterator[None]:
    """The leader answers a voter's ReadIndex request without a quorum round, even with five voters."""
    with patched(Replication, forms_quorum_with=lambda self, peer: peer in self._voters):
        yield


@variant
def learner_read_index_skips_quorum_round() -> Iterator[None]:
    """With three voters, the leader answers a learner's ReadIndex request without a quorum round."""

    def broken(self: Any, peer: str) -> bool:
        return peer in self._peers and len(self._voters) <= 2

    with patched(Replication, forms_quorum_with=broken):
        yield


@variant
def follower_reads_before_apply() -> Iterator[None]:
    """A follower serves reads as soon as it knows the read index, without applying up to it."""
    with patched(FollowerReadRounds, _is_confirmed=lambda self, oldest: bool(oldest.index)):
        yield


@variant
def stale_heartbeat_replies_confirm_reads() -> Iterator[None]:
    """One response from a follower confirms all of the leader's later reads."""
    note, forget = Replication._record_response, Replication.reset_progress

    def broken_note(self: Any, progress: Any, number: int) -> None:
        note(self, progress, number)
        progress.acked_number = 2**60

    def broken_forget(self: Any, peer: str) -> None:
        answered = self._progress[peer].acked_number
        forget(self, peer)
        self._progress[peer].acked_number = answered

    with patched(Replication, _record_response=broken_note, reset_progress=broken_forget):
        yield


# Sessions.


@variant
def keep_alive_without_barrier() -> Iterator[None]:
    """A keep-alive is answered immediately, even by a leader that does not know it was deposed."""

    with patched(Control, _handle_keep_alive=Control._finish_keep_alive):
        yield


@variant
def attached_without_barrier() -> Iterator[None]:
    """A session is attached immediately, even by a leader that does not know it was deposed."""

    def broken(self: Any, connection: Any, options: Any) -> bool:
        self._attach(connection, (options.session, options.nonce))
        return True

    with patched(HelloHandler, _begin_attach=broken):
        yield


@variant
def ttl_not_restarted_by_new_leader() -> Iterator[None]:
    """A new leader counts time from before its election against session TTLs."""

    def broken(self: Any) -> None:
        self.demote()
        for view in self._machine.sessions():
            self.on_opened(view)
            entry = self.entries[view.id]
            entry.renewed_at -= 0.9 * entry.ttl_ms / 1000
            self._deadlines.add(entry)

    with patched(SessionExpirer, promote=broken):
        yield


@variant
def keep_alives_do_not_renew() -> Iterator[None]:
    """Traffic from a client does not renew its session."""
    data_received = Connection.data_received

    def broken(connection: Any, data: bytes) -> None:
        has_session, received_at = connection.session != 0, connection.last_received_at
        data_received(connection, data)
        if has_session:
            connection.last_received_at = received_at

    with patched(Connection, data_received=broken):
        yield


@variant
def dead_sessions_never_expire() -> Iterator[None]:
    """Session expiry is never proposed."""
    with patched(SessionExpirer, _expire=lambda self, due: None):
        yield


@variant
def no_backpressure_at_in_flight_limit() -> Iterator[None]:
    """A replica keeps reading from a client that has reached its limit of requests in flight."""

    def broken(self: Any, sequence: int) -> bool:
        if len(self.in_flight) >= self._shared.limits.in_flight_max:
            return False
        self.in_flight.add(sequence)
        return True

    with patched(Connection, admit_request=broken):
        yield


@variant
def late_read_index_reply_reused() -> Iterator[None]:
    """A follower matches the late response to an abandoned ReadIndex request with the next request."""

    def broken(reads: Any, peer: str, envelope: Any, body: Any) -> None:
        for each in reads.in_flight:
            if each.index is None:
                each.index = body["index"]
                return

    with patched(FollowerReadRounds, on_read_index_response=broken):
        yield


@variant
def cluster_time_includes_host_uptime() -> Iterator[None]:
    """A new leader adds its host's uptime to cluster time."""
    promote = Batcher.promote

    def broken(batcher: Any) -> None:
        promote(batcher)
        batcher._base_s = 0.0

    with patched(Batcher, promote=broken):
        yield


@variant
def unread_byte_count_leaks() -> Iterator[None]:
    """Bytes that a client reads late stay counted as unread."""
    account_unread = Connection._account_unread

    def broken(connection: Any) -> None:
        account_unread(connection)
        connection._unread_bytes = 0

    with patched(Connection, _account_unread=broken):
        yield


@variant
def ready_before_bootstrap_completes() -> Iterator[None]:
    """A cluster's first leader reports ready while it is still waiting to hear from the initial members."""
    with patched(ReplicaServer, engine_status=lambda server: server._engine.status()):
        yield
