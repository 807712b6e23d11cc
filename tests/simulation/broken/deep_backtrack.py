"""Correct leaders that backtrack further than ours, which exposes some follower bugs."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from raftcoord.raft.engine import RaftEngine
from raftcoord.raft.replication import Replication
from tests.simulation.broken.registry import patched


@contextmanager
def cautious_leader() -> Iterator[None]:
    """Make the leader probe a follower's log first, starting at the last acknowledged entry.

    This is also correct, and many implementations do it. Our leader continues from its last position over
    ordered connections, so an append never ends before the follower's log does. Follower bugs in that case
    only show with a different leader.
    """
    send_to = Replication._send_to

    def ask_first(self: Any, peer: str) -> bool:
        return self._progress[peer].acked_number > 0 and send_to(self, peer)

    with patched(Replication, _send_to=ask_first), leader_that_sends_again():
        yield


@contextmanager
def leader_that_sends_again() -> Iterator[None]:
    """Make the leader resend all unacknowledged entries when a follower reconnects, which is also correct."""
    peer_up = RaftEngine.peer_up

    def begin_at_match(engine: Any, peer: str, start: str) -> None:
        peer_up(engine, peer, start)
        progress = engine._replication._progress.get(peer)
        if progress is not None and progress.match_index:
            progress.next_index = min(progress.next_index, progress.match_index + 1)

    with patched(RaftEngine, peer_up=begin_at_match):
        yield
