"""The states of a client as its listeners see them."""

from __future__ import annotations

from enum import Enum

from raftcoord.protocol.public import public


@public("raftcoord")
class ClientState(Enum):
    """Whether a client has a session and a connection.

    Attributes:
        NEW: there was no session yet.
        CONNECTED: the client has a session, and is connected to the leader.
        SUSPENDED: there is no connection. The session and its locks may still be alive.
        LOST: the session has ended: it expired, or the client was closed.
    """

    NEW = "new"
    CONNECTED = "connected"
    SUSPENDED = "suspended"
    LOST = "lost"
