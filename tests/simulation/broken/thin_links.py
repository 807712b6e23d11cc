"""Planted bugs in the handling of large messages on thin links."""

from collections.abc import Iterator
from typing import Any

from raftcoord.raft.partial_messages import PartialMessages
from raftcoord.raft.read_index import LeaderReadRounds
from raftcoord.raft.replication import Replication
from raftcoord.server.api import retries
from raftcoord.server.api.retries import LargeRetries
from raftcoord.server.net.connection_table import Connections
from tests.simulation.broken.registry import patched, variant


@variant
def no_patience() -> Iterator[None]:
    """A follower ignores a message until all of it has arrived."""
    with patched(PartialMessages, on_part=lambda self, peer: False):
        yield


@variant
def unbounded_patience() -> Iterator[None]:
    """A follower supports its leader for as long as any bytes arrive."""
    with patched(PartialMessages, _has_patience=lambda self, now: True):
        yield


@variant
def keepalives_wait_in_silence() -> Iterator[None]:
    """As in 0.14.0, keepalives wait behind two rounds of large writes, and their clients hear nothing."""
    with (
        patched(Connections, reassure_waiting=lambda self: None),
        patched(LeaderReadRounds, _is_overdue=lambda self: False),
    ):
        yield


@variant
def slow_snapshot_restarts() -> Iterator[None]:
    """A follower stops supporting its leader during a snapshot, which each new term then restarts."""
    with patched(PartialMessages, record_chunk=lambda self: None):
        yield


@variant
def sign_of_life_confirms_reads() -> Iterator[None]:
    """The leader takes a sign of life for a response to its latest heartbeat."""
    on_rejected = Replication._on_append_rejected

    def broken(self: Any, peer: str, progress: Any, number: int, next_index: int) -> None:
        on_rejected(self, peer, progress, number, next_index)
        if not number:
            progress.acked_number = self._outbox.number

    with patched(Replication, _on_append_rejected=broken):
        yield


@variant
def large_retry_skips_read_barrier() -> Iterator[None]:
    """The leader responds to a large retry at once, from its own state."""

    def broken(self: Any, connection: Any, session: int, request: Any, respond: Any) -> bool:
        is_large = len(request.packed) > retries.REPLICATED_BYTES_MAX
        result = self._machine.result_of_retry(session, request.sequence) if is_large else None
        if result is not None:
            respond(request.sequence, *result)
        return result is not None

    with patched(LargeRetries, take=broken):
        yield
