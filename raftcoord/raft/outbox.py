"""The messages that a replica has to send. The engine sends them after it has synced what they say.

Only appends may leave before that: a leader syncs its journal while its followers do so.
"""

from __future__ import annotations

from typing import Final

from raftcoord.peers import messages as m
from raftcoord.raft.pysyncobj_adapter import RaftCore

_NUMBERED: Final = (m.APPEND, m.SNAPSHOT_CHUNK)


class Outbox:
    """Messages in the order in which they leave.

    Attributes:
        waiting: each with its receiver.
        number: of the newest append or chunk of a snapshot.
    """

    def __init__(self, core: RaftCore) -> None:
        self._core = core  # it knows the term of each message
        self.waiting: list[tuple[str, m.Envelope]] = []
        self.number = 0

    def __repr__(self) -> str:
        return f"<Outbox number={self.number} waiting={len(self.waiting)}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether nothing waits to leave."""
        return not self.waiting

    def put(self, peer: str, body: m.Body, echo: list[int] | None = None) -> int:
        """Add a message; return its number if it needs an answer, else the last number.

        Args:
            echo: term and number of the message that this one answers.
        """
        if body["type"] in _NUMBERED:
            self.number += 1
        envelope = {"term": self._core.term, "epoch": 0, "number": self.number, "echo": echo, "body": body}
        self.waiting.append((peer, envelope))
        return self.number
