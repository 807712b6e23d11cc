"""Operations that manage client sessions."""

from typing import Annotated, Any, ClassVar, Final, TypeAlias

from msgspec import Meta, Struct

from raftcoord.protocol.frames import FRAME_BYTES_MAX
from raftcoord.protocol.operation import (
    BATCH_ITEMS_MAX,
    Counter,
    LeaderOperation,
    Needs,
    Operation,
    ReadOperation,
    WriteOperation,
)
from raftcoord.protocol.versions import RELAY_SINCE, SESSION_ORIGIN_SINCE

CLIENT_NAME_BYTES_MAX: Final = 128
HOST_CHARS_MAX: Final = 64  # Linux's limit; a client truncates a longer host name
SESSIONS_LISTED: Final = 1000
SESSION_TTL_MS_MIN: Final = 500
SESSION_TTL_MS_MAX: Final = 3_600_000
IDEMPOTENCY_TTL_MS: Final = 60_000  # how long an HTTP idempotency key is remembered after its last request
NONCE_BYTES: Final = 16

Nonce: TypeAlias = Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
Sessions: TypeAlias = Annotated[list[Counter], Meta(max_length=BATCH_ITEMS_MAX)]


class Origin(Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """Where a session's client says that it runs. Only for display, and encoded as a map."""

    host: Annotated[str, Meta(pattern=rf"\A[!-~]{{1,{HOST_CHARS_MAX}}}\Z")]  # printable ASCII, without spaces
    pid: Annotated[int, Meta(ge=0, le=2**32 - 1)]


class ExpireSessions(LeaderOperation[None], tag=1):
    """End sessions whose clients have been silent for their TTL."""

    label: ClassVar[str] = "session_expire_sessions"
    sessions: Sessions


class OpenSession(LeaderOperation[int], tag=2):
    """Open a session for a client's hello and return its id. A retry with the same nonce gets the same id."""

    label: ClassVar[str] = "session_open_session"
    nonce: Nonce
    ttl_ms: Annotated[int, Meta(ge=SESSION_TTL_MS_MIN, le=SESSION_TTL_MS_MAX)]
    client_name: Annotated[str, Meta(max_length=CLIENT_NAME_BYTES_MAX)]


class CloseSession(WriteOperation[None], tag=3):
    """End the client's session and release everything that it holds."""

    label: ClassVar[str] = "session_close_session"
    needs: ClassVar[Needs] = Needs.OWN_SESSION
    gives_back: ClassVar[bool] = True


class Confirm(WriteOperation[None], tag=4):
    """Do nothing. The client sends this only to deliver the command's `acked` field."""

    label: ClassVar[str] = "session_confirm"
    needs: ClassVar[Needs] = Needs.OWN_SESSION
    gives_back: ClassVar[bool] = True


class Cancel(WriteOperation[list[Any]], tag=5):
    """Cancel the wait with sequence number `target`. Returns the wait's final [code, payload]."""

    label: ClassVar[str] = "session_cancel"
    needs: ClassVar[Needs] = Needs.OWN_SESSION
    gives_back: ClassVar[bool] = True
    target: Counter


class Return(WriteOperation[int], tag=6):
    """Requeue the items that were delivered for sequence number `target`. Returns how many there were."""

    label: ClassVar[str] = "session_return"
    needs: ClassVar[Needs] = Needs.OWN_SESSION
    gives_back: ClassVar[bool] = True
    target: Counter


class InSession(Operation[list[Any]], tag=7):
    """Run a packed write request in another session of the same token. Only the inner request is logged.

    Session 0 is found by its nonce, or opened with `ttl_ms` and `client_name`. Returns [code, payload,
    session, ttl_ms, crowded]. After WAITING, attach and resend the inner request to get its result.
    """

    label: ClassVar[str] = "session_in_session"
    needs: ClassVar[Needs] = Needs.OWN_SESSION
    since: ClassVar[int] = RELAY_SINCE
    session: Counter
    nonce: Nonce
    request: Annotated[bytes, Meta(max_length=FRAME_BYTES_MAX)]
    ttl_ms: Annotated[int, Meta(ge=0, le=SESSION_TTL_MS_MAX)] = 0
    client_name: Annotated[str, Meta(max_length=CLIENT_NAME_BYTES_MAX)] = ""


class ClientNames(ReadOperation[list[str]], tag=8):
    """Return the client name of each session, or "" for a session that has ended."""

    label: ClassVar[str] = "session_client_names"
    needs: ClassVar[Needs] = Needs.READ
    sessions: Sessions


class SessionOrigins(ReadOperation[list[Any]], tag=207):
    """Return each session's origin as {host, pid}, or None if the session has none or has ended."""

    label: ClassVar[str] = "session_session_origins"
    needs: ClassVar[Needs] = Needs.READ
    since: ClassVar[int] = SESSION_ORIGIN_SINCE
    sessions: Sessions
