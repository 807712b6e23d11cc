"""Warns about an application that keeps creating clients without closing them, such as one per request.

An unreachable client cannot be closed automatically: it may be the current client, and its session may hold
locks or ephemeral variables.

Invariants:
  1. A process logs the warning at most once.
  2. Clients in a `with` block, and clients that raftcoord creates for itself, are not counted.
"""

import sys
import weakref
from types import FrameType
from typing import Final

from raftcoord.client.process.logs import get_logger

logger = get_logger(__name__)

WARN_AT_CLIENTS: Final = 32  # well before macOS's default limit of 256 file descriptors
_ADVICE: Final = (
    "each client keeps its sockets and its session until it is closed. Create one Client per process and "
    "share it, or use `with Client(…)`"
)


class UnclosedClients:
    """The clients that the application must close itself."""

    def __init__(self) -> None:
        self._clients: weakref.WeakSet[object] = weakref.WeakSet()
        self._has_warned = False

    def add(self, client: object) -> None:
        """Count a new client. Call this from the client's constructor."""
        creator = _creator_frame()
        if self._has_warned or creator is None:
            return
        self._clients.add(client)
        if (count := len(self._clients)) >= WARN_AT_CLIENTS:
            self._has_warned = True
            place = f"{creator.f_code.co_filename}:{creator.f_lineno}"
            logger.warning("clients_not_closed count=%d created_at=%s text=%r", count, place, _ADVICE)

    def discard(self, client: object) -> None:
        """Stop counting a client that was closed, or has entered a `with` block."""
        self._clients.discard(client)


def _creator_frame() -> FrameType | None:
    """Return the frame that called the client's constructors, or None if it belongs to raftcoord."""
    frame: FrameType | None = sys._getframe(2)
    while frame is not None and frame.f_code.co_qualname.endswith("ClientBase.__init__"):
        frame = frame.f_back
    return None if frame is None or frame.f_globals.get("__name__", "").startswith("raftcoord.") else frame


unclosed_clients: Final = UnclosedClients()
