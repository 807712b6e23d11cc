"""How much of the store those may take who may only read.

Whatever a program may do, its session takes room: for calls that wait, and for answers that it has not
confirmed. Who may write could fill the store anyway. Who may only read must not keep others from writing. So
since version 3 of the cluster, the sessions of such tokens have room of their own, beside the data.

Invariants:
  1. What they hold follows from the sessions, their waits and the tokens. So a snapshot need not say it.
  2. A token never has more of the room than it leaves free for others, or than a small part that is its own,
     whatever others hold.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from raftcoord.machine.session import Session
from raftcoord.protocol.fullness import LIMIT_FACT

ROOM_BYTES_MIN: Final = 16 * 1024 * 1024  # some 10,000 calls of one token can wait in a half of it
ROOM_SHARE: Final = 4  # it is the limit of the store, divided by this, if that is more
OWN_SHARE: Final = 64  # of the room, for each token


class Readers:
    """The sessions whose tokens permit only to read.

    Args:
        facts: of the cluster.

    Attributes:
        held_bytes: what they hold together.
    """

    __slots__ = ("_facts", "_of_tokens", "held_bytes")

    def __init__(self, facts: Mapping[str, int]) -> None:
        self._facts = facts
        self._of_tokens: Counter[str] = Counter()
        self.held_bytes = 0

    def __repr__(self) -> str:
        return f"<Readers tokens={len(self._of_tokens)} held_bytes={self.held_bytes}>"

    def hold(self, token: str, by_bytes: int) -> None:
        """Count that the sessions of a token hold so much more; less if the number is below 0."""
        self._of_tokens[token] += by_bytes
        self.held_bytes += by_bytes

    def has_room_for(self, token: str, *, gives_back: bool = False) -> bool:
        """Whether a token may take more; what gives something back has as much room again."""
        limit = self._facts.get(LIMIT_FACT)
        if not limit:
            return True
        room = max(ROOM_BYTES_MIN, limit // ROOM_SHARE)
        most = 2 * room if gives_back else max(room - self.held_bytes, room // OWN_SHARE)
        return self._of_tokens[token] < most

    def count_anew(self, sessions: Iterable[Session], only_reads: Callable[[str], bool]) -> None:
        """Find out whose sessions these are, because tokens have changed."""
        self._of_tokens.clear()
        self.held_bytes = 0
        known: dict[str, bool] = {}
        for session in sessions:
            token = session.token
            if token not in known:
                known[token] = only_reads(token)
            session.is_reader = known[token]
            if session.is_reader:
                self.hold(token, session.size_bytes + session.waits_bytes)
