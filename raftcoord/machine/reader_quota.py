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
from raftcoord.protocol.quota import STORE_LIMIT_KEY

ROOM_BYTES_MIN: Final = 16 * 1024 * 1024  # some 10,000 calls of one token can wait in a half of it
STORE_LIMIT_DIVISOR: Final = 4  # it is the limit of the store, divided by this, if that is more
TOKEN_RESERVE_DIVISOR: Final = 64  # of the room, for each token


class ReaderQuota:
    """The sessions whose tokens permit only to read.

    Args:
        facts: of the cluster.

    Attributes:
        held_bytes: what they hold together.
    """

    __slots__ = ("_bytes_by_token", "_metadata", "held_bytes")

    def __init__(self, metadata: Mapping[str, int]) -> None:
        self._metadata = metadata
        self._bytes_by_token: Counter[str] = Counter()
        self.held_bytes = 0

    def __repr__(self) -> str:
        return f"<ReaderQuota tokens={len(self._bytes_by_token)} held_bytes={self.held_bytes}>"

    def charge(self, token: str, by_bytes: int) -> None:
        """Count that the sessions of a token hold so much more; less if the number is below 0."""
        self._bytes_by_token[token] += by_bytes
        self.held_bytes += by_bytes

    def has_room_for(self, token: str, *, gives_back: bool = False) -> bool:
        """Whether a token may take more; what gives something back has as much room again."""
        limit = self._metadata.get(STORE_LIMIT_KEY)
        if not limit:
            return True
        quota_bytes = max(ROOM_BYTES_MIN, limit // STORE_LIMIT_DIVISOR)
        allowed_bytes = (
            2 * quota_bytes
            if gives_back
            else max(quota_bytes - self.held_bytes, quota_bytes // TOKEN_RESERVE_DIVISOR)
        )
        return self._bytes_by_token[token] < allowed_bytes

    def recount(self, sessions: Iterable[Session], is_read_only: Callable[[str], bool]) -> None:
        """Find out whose sessions these are, because tokens have changed."""
        self._bytes_by_token.clear()
        self.held_bytes = 0
        read_only_by_token: dict[str, bool] = {}
        for session in sessions:
            token = session.token
            if token not in read_only_by_token:
                read_only_by_token[token] = is_read_only(token)
            session.is_reader = read_only_by_token[token]
            if session.is_reader:
                self.charge(token, session.size_bytes + session.waits_bytes)
