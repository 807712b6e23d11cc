"""The operations that are about a session, and not about an object."""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Final, TypeAlias

from msgspec import Meta

from raftcoord.protocol.operation import (
    BATCH_ITEMS_MAX,
    Counter,
    LeaderOperation,
    Needs,
    ReadOperation,
    WriteOperation,
)

CLIENT_NAME_BYTES_MAX: Final = 128
SESSION_TTL_MS_MIN: Final = 500
SESSION_TTL_MS_MAX: Final = 3_600_000
NONCE_BYTES: Final = 16

Nonce: TypeAlias = Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
Sessions: TypeAlias = Annotated[list[Counter], Meta(max_length=BATCH_ITEMS_MAX)]


class ExpireSessions(LeaderOperation[None], tag=1):
    """End these sessions, whose clients were silent for their time to live."""

    label: ClassVar[str] = "session_expire_sessions"
    sessions: Sessions


class OpenSession(LeaderOperation[int], tag=2):
    """Open a session, on a client's hello. Answers with its number; a repeated nonce opens only one."""

    label: ClassVar[str] = "session_open_session"
    nonce: Nonce
    ttl_ms: Annotated[int, Meta(ge=SESSION_TTL_MS_MIN, le=SESSION_TTL_MS_MAX)]
    client_name: Annotated[str, Meta(max_length=CLIENT_NAME_BYTES_MAX)]


class CloseSession(WriteOperation[None], tag=3):
    """End the client's session, and release all its holds."""

    label: ClassVar[str] = "session_close_session"
    needs: ClassVar[Needs] = Needs.OWN_SESSION
    gives_back: ClassVar[bool] = True


class Confirm(WriteOperation[None], tag=4):
    """Carry nothing but the confirmations of its command."""

    label: ClassVar[str] = "session_confirm"
    needs: ClassVar[Needs] = Needs.OWN_SESSION
    gives_back: ClassVar[bool] = True


class Cancel(WriteOperation[list[Any]], tag=5):
    """End the wait under this sequence. Answers with its final [code, payload]."""

    label: ClassVar[str] = "session_cancel"
    needs: ClassVar[Needs] = Needs.OWN_SESSION
    gives_back: ClassVar[bool] = True
    target: Counter


class Return(WriteOperation[int], tag=6):
    """Return the items that were delivered under this sequence. Answers with their number."""

    label: ClassVar[str] = "session_return"
    needs: ClassVar[Needs] = Needs.OWN_SESSION
    gives_back: ClassVar[bool] = True
    target: Counter


class ClientNames(ReadOperation[list[str]], tag=8):
    """Return the names of the clients of these sessions, "" for each session that has ended."""

    label: ClassVar[str] = "session_client_names"
    needs: ClassVar[Needs] = Needs.READ
    sessions: Sessions
