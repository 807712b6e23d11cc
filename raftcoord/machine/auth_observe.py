"""The end of a time in which a closed cluster lets everybody in, to see who has no token.

Invariants:
  1. When that time is over, those need a token again who needed one before, on every replica with the same
     entry of the log.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from raftcoord.machine.context import Context
from raftcoord.protocol.authorization import Access

# Their names among the facts of the cluster.
_UNTIL_KEY: Final = "observed_until"
_PREVIOUS_ACCESS_KEY: Final = "access_before"


class ObserveMode:
    """Knows when it ends.

    Args:
        enter: called with who needs a token from then on.
    """

    tag: Final = "access"

    def __init__(self, context: Context, set_access: Callable[[Access], object]) -> None:
        self._context, self._set_access = context, set_access

    def __repr__(self) -> str:
        return f"<ObserveMode until_ms={self.until_ms}>"

    @property
    def until_ms(self) -> int | None:
        """When it ends, in the time of the cluster; None if that is open, or nobody observes."""
        return self._context.metadata.get(_UNTIL_KEY)

    @property
    def table(self) -> Mapping[bytes, int]:
        """What has a deadline: see `Expiring`."""
        return {} if self.until_ms is None else {b"": self.until_ms}

    def start(self, access: Access, for_ms: int) -> None:
        """Everybody is let in from now on. If that was so before, there is no end.

        Args:
            access: who needed a token until now.
        """
        facts = self._context.metadata
        if access in (Access.CLOSED, Access.CLOSED_BEYOND_LOOPBACK):
            facts[_PREVIOUS_ACCESS_KEY] = access
        if _PREVIOUS_ACCESS_KEY in facts:
            facts[_UNTIL_KEY] = self._context.now_ms + for_ms
            self.on_restored()

    def end(self) -> None:
        """Somebody has said who needs a token."""
        self._context.metadata.pop(_UNTIL_KEY, None)
        self._context.metadata.pop(_PREVIOUS_ACCESS_KEY, None)
        self._context.deadlines.clear(self, b"")

    def on_restored(self) -> None:
        """The facts of the cluster came from a snapshot."""
        if self.until_ms is not None:
            self._context.deadlines.set(self, b"", self.until_ms, 0)

    def expire(self, name: bytes) -> None:
        """Its time is over."""
        self._set_access(Access(self._context.metadata[_PREVIOUS_ACCESS_KEY]))
