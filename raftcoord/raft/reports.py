"""What each replica reports to its leader: facts of its own that concern the whole cluster.

This module does not know their meaning. Only the newest report of a replica counts.

Invariants:
  1. A leader gets the newest report of each connected follower, also after a change of leader or a broken
     connection.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from raftcoord.peers import messages as m


class RawReports:
    """The reports of one replica, and those that it got.

    Attributes:
        own: the newest report of this replica; empty if there is none.
        received: those of connected replicas, by name. Only a leader has all of them.
    """

    def __init__(self, queue: Callable[[str, m.Body], int]) -> None:
        self._queue = queue
        self._sent: tuple[str, bytes] | None = None  # to which leader, and what
        self.own = b""
        self.received: dict[str, bytes] = {}

    def __repr__(self) -> str:
        return f"<RawReports own={self.own!r:.80} received={sorted(self.received)}>"

    def send(self, leader: str | None, connected: Collection[str]) -> None:
        """Send the own report, unless this leader has it."""
        if self.own and leader is not None and leader in connected and self._sent != (leader, self.own):
            self._sent = (leader, self.own)
            self._queue(leader, {"type": m.REPORT, "data": self.own})

    def on_report(self, peer: str, data: bytes) -> None:
        """Store the report of another replica."""
        self.received[peer] = data

    def all_reports(self, name: str) -> dict[str, bytes]:
        """Return all reports by name; that of this replica under `name`."""
        return {**self.received, name: self.own}

    def on_peer_down(self, peer: str) -> None:
        """The connection has ended, and a report may be lost with it."""
        self.received.pop(peer, None)
        if self._sent is not None and self._sent[0] == peer:
            self._sent = None
