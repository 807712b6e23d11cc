"""Delivery of replica reports: opaque local facts that the leader needs for cluster-wide decisions.

A replica's latest report replaces its earlier ones.

Invariants:
  1. The leader gets the latest report of each connected follower, even after a leader change or a reconnect.
"""

from collections.abc import Callable, Collection

from raftcoord.peers import messages as m


class RawReports:
    """This replica's encoded report, and the reports that it has received.

    Attributes:
        own: this replica's latest report; empty if there is none yet.
        received: the reports of connected peers, by id. Complete only on the leader.
    """

    def __init__(self, queue: Callable[[str, m.Body], int]) -> None:
        self._queue = queue
        self._sent: tuple[str, bytes] | None = None  # the leader and report of the last send
        self.own = b""
        self.received: dict[str, bytes] = {}

    def __repr__(self) -> str:
        return f"<RawReports own={self.own!r:.80} received={sorted(self.received)}>"

    def send(self, leader: str | None, connected: Collection[str]) -> None:
        """Send this replica's report unless `leader` already has it."""
        if self.own and leader is not None and leader in connected and self._sent != (leader, self.own):
            self._sent = (leader, self.own)
            self._queue(leader, {"type": m.REPORT, "data": self.own})

    def on_report(self, peer: str, data: bytes) -> None:
        """Store a peer's report."""
        self.received[peer] = data

    def all_reports(self, name: str) -> dict[str, bytes]:
        """Return all reports by replica id, with this replica's under `name`."""
        return {**self.received, name: self.own}

    def on_peer_down(self, peer: str) -> None:
        """Drop the peer's report. Ours may have been lost with the connection, so resend it later."""
        self.received.pop(peer, None)
        if self._sent is not None and self._sent[0] == peer:
            self._sent = None
