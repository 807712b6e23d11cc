"""A separate quota for sessions with read-only tokens.

Every session takes space for its waits and its unconfirmed results. A client with write permission could fill
the store anyway, but a read-only client must not be able to block writers. Since cluster version 3, read-only
sessions are therefore charged to this quota instead of the storage quota.

Invariants:
  1. Usage is derived from the sessions, their waits and the tokens, so snapshots do not store it.
  2. A token may use as much of the quota as it leaves free, and always at least a small reserve, however much
     other tokens use.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from raftcoord.machine.session import Session
from raftcoord.protocol.quota import STORE_LIMIT_KEY

ROOM_BYTES_MIN: Final = 16 * 1024 * 1024  # minimum quota; one token's half fits about 10,000 waits
STORE_LIMIT_DIVISOR: Final = 4  # above the minimum, the quota is the storage quota divided by this
TOKEN_RESERVE_DIVISOR: Final = 64  # each token's reserve is the quota divided by this


class ReaderQuota:
    """Tracks the bytes used by read-only sessions, per token.

    Args:
        metadata: the cluster metadata, which contains the storage quota.

    Attributes:
        held_bytes: the total for all read-only sessions.
    """

    __slots__ = ("_bytes_by_token", "_metadata", "held_bytes")

    def __init__(self, metadata: Mapping[str, int]) -> None:
        self._metadata = metadata
        self._bytes_by_token: Counter[str] = Counter()
        self.held_bytes = 0

    def __repr__(self) -> str:
        return f"<ReaderQuota tokens={len(self._bytes_by_token)} held_bytes={self.held_bytes}>"

    def charge(self, token: str, by_bytes: int) -> None:
        """Add to a token's usage. `by_bytes` may be negative."""
        self._bytes_by_token[token] += by_bytes
        self.held_bytes += by_bytes

    def has_room_for(self, token: str, *, gives_back: bool = False) -> bool:
        """Whether a token may use more. Operations that release something may use twice the whole quota."""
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
        """Recompute which sessions are read-only, and their usage, after a change of permissions."""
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
