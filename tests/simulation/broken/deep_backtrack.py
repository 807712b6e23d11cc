"""A leader that goes back further than ours, which makes some mistakes of followers show."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from broken.registry import patched
from raftcoord.raft.engine import RaftEngine
from raftcoord.raft.replication import Replication


@contextmanager
def cautious_leader() -> Iterator[None]:
    """A leader that first asks how far a follower's log matches, from what it last confirmed on.

    That is right too, and what many implementations do. Ours sends on from where it was, over connections
    that keep the order, so that a follower is never asked for less than it holds: mistakes that it could make
    then show only with another leader.
    """
    send_to = Replication._send_to

    def ask_first(self: Any, peer: str) -> bool:
        return self._progress[peer].acked_number > 0 and send_to(self, peer)

    with patched(Replication, _send_to=ask_first), leader_that_sends_again():
        yield


@contextmanager
def leader_that_sends_again() -> Iterator[None]:
    """A leader that sends to a follower which connects anew all that it did not confirm; right, too."""
    peer_up = RaftEngine.peer_up

    def begin_at_match(engine: Any, peer: str, start: str) -> None:
        peer_up(engine, peer, start)
        progress = engine._replication._progress.get(peer)
        if progress is not None and progress.match_index:
            progress.next_index = min(progress.next_index, progress.match_index + 1)

    with patched(RaftEngine, peer_up=begin_at_match):
        yield
