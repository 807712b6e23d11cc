"""The queue of outgoing Raft messages, held until the entries and hard state behind them are synced.

Only appends may be sent before the sync: the leader writes to its disk in parallel with its followers
(thesis, 10.2.1).
"""

from __future__ import annotations

from typing import Final

from raftcoord.peers import messages as m
from raftcoord.raft.pysyncobj_adapter import RaftCore

_NUMBERED: Final = (m.APPEND, m.SNAPSHOT_CHUNK)


class Outbox:
    """Outgoing messages, in send order.

    Attributes:
        waiting: the queued (peer, envelope) pairs.
        number: the sequence number of the latest append or snapshot chunk.
    """

    def __init__(self, core: RaftCore) -> None:
        self._core = core  # supplies the term of each envelope
        self.waiting: list[tuple[str, m.Envelope]] = []
        self.number = 0

    def __repr__(self) -> str:
        return f"<Outbox number={self.number} waiting={len(self.waiting)}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no message is queued."""
        return not self.waiting

    def put(self, peer: str, body: m.Body, echo: list[int] | None = None) -> int:
        """Queue a message and return the latest sequence number. Appends and chunks take a new number.

        Args:
            echo: the [term, number] of the request, if this message is a response.
        """
        if body["type"] in _NUMBERED:
            self.number += 1
        envelope = {"term": self._core.term, "epoch": 0, "number": self.number, "echo": echo, "body": body}
        self.waiting.append((peer, envelope))
        return self.number
