"""The time limit on observe (permissive) mode, in which unauthenticated clients are audited but admitted.

Invariants:
  1. When the time is up, every replica restores the previous authentication mode at the same log entry.
"""

from collections.abc import Callable, Mapping
from typing import Final

from raftcoord.machine.context import Context
from raftcoord.protocol.authorization import Access

# Keys in the cluster metadata.
_UNTIL_KEY: Final = "observed_until"
_PREVIOUS_ACCESS_KEY: Final = "access_before"


class ObserveMode:
    """Tracks when observe mode ends, and which mode to restore.

    Args:
        set_access: called with the previous mode when the time is up.
    """

    tag: Final = "access"

    def __init__(self, context: Context, set_access: Callable[[Access], object]) -> None:
        self._context, self._set_access = context, set_access

    def __repr__(self) -> str:
        return f"<ObserveMode until_ms={self.until_ms}>"

    @property
    def until_ms(self) -> int | None:
        """The cluster time at which observe mode ends; None if it is off or has no time limit."""
        return self._context.metadata.get(_UNTIL_KEY)

    @property
    def table(self) -> Mapping[bytes, int]:
        """The single pending deadline, if any, in the form that `Expiring` requires."""
        return {} if self.until_ms is None else {b"": self.until_ms}

    def start(self, access: Access, for_ms: int) -> None:
        """Start or extend the time limit. There is none if authentication was not enforced before.

        Args:
            access: the mode that was in effect until now.
        """
        facts = self._context.metadata
        if access in (Access.CLOSED, Access.CLOSED_BEYOND_LOOPBACK):
            facts[_PREVIOUS_ACCESS_KEY] = access
        if _PREVIOUS_ACCESS_KEY in facts:
            facts[_UNTIL_KEY] = self._context.now_ms + for_ms
            self.on_restored()

    def end(self) -> None:
        """Cancel the time limit, because the mode has been set."""
        self._context.metadata.pop(_UNTIL_KEY, None)
        self._context.metadata.pop(_PREVIOUS_ACCESS_KEY, None)
        self._context.deadlines.clear(self, b"")

    def on_restored(self) -> None:
        """Set the deadline from the cluster metadata, for example after loading a snapshot."""
        if self.until_ms is not None:
            self._context.deadlines.set(self, b"", self.until_ms, 0)

    def expire(self, name: bytes) -> None:
        """Restore the previous mode."""
        self._set_access(Access(self._context.metadata[_PREVIOUS_ACCESS_KEY]))
