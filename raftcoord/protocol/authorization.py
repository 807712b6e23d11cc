"""Leader operations that manage access tokens, their permissions and the authentication mode.

All of them are idempotent, because an operator whose connection breaks before the response will retry.
"""

from enum import IntEnum
from typing import Annotated, ClassVar, Final, TypeAlias

from msgspec import Meta, Struct

from raftcoord.protocol.operation import Duration, LeaderOperation, Operation
from raftcoord.protocol.permissions import Permissions
from raftcoord.protocol.sessions import (
    CLIENT_NAME_BYTES_MAX,
    SESSION_TTL_MS_MAX,
    SESSION_TTL_MS_MIN,
    Nonce,
    OpenSession,
    Origin,
)
from raftcoord.protocol.tokens import ANONYMOUS, NAME_LENGTH_MAX, SEAL_BYTES
from raftcoord.protocol.versions import SESSION_ORIGIN_SINCE

ACCESS_KEY: Final = "access"  # key of the authentication mode in the cluster metadata
SECRETS_MAX: Final = 2  # the old and the new cluster secret, during a rotation

TokenName: TypeAlias = Annotated[str, Meta(min_length=1, max_length=NAME_LENGTH_MAX)]
Seal: TypeAlias = Annotated[bytes, Meta(min_length=SEAL_BYTES, max_length=SEAL_BYTES)]
Seals: TypeAlias = Annotated[list[Seal], Meta(min_length=1, max_length=SECRETS_MAX)]


class Access(IntEnum):
    """The authentication mode. It is replicated, so that every leader enforces the same mode."""

    OPEN = 0  # disabled: only in clusters bootstrapped by release 0.1.0
    OBSERVED = 1  # permissive: requests that would be denied are audited, but allowed
    CLOSED = 2  # enforced
    # Enforced, except on loopback-only replicas while no token exists. New clusters start in this mode.
    CLOSED_BEYOND_LOOPBACK = 3


class OpenTokenSession(LeaderOperation[int], tag=192):
    """Like `OpenSession`, for a client that has authenticated with a token.

    Fails with UNAUTHENTICATED if the token has since been removed.
    """

    label: ClassVar[str] = "authorization_open_token_session"
    since: ClassVar[int] = 2
    nonce: Nonce
    ttl_ms: Annotated[int, Meta(ge=SESSION_TTL_MS_MIN, le=SESSION_TTL_MS_MAX)]
    client_name: Annotated[str, Meta(max_length=CLIENT_NAME_BYTES_MAX)]
    token: TokenName


class OpeningOptions(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, gc=False):
    """The optional parts of a new session, encoded as a map."""

    token: Annotated[str, Meta(max_length=NAME_LENGTH_MAX)] = ANONYMOUS
    origin: Origin | None = None


class OpenSessionMapped(LeaderOperation[int], tag=206):
    """Like `OpenSession` or `OpenTokenSession`, and record the client's host and process."""

    label: ClassVar[str] = "authorization_open_session_mapped"
    since: ClassVar[int] = SESSION_ORIGIN_SINCE
    nonce: Nonce
    ttl_ms: Annotated[int, Meta(ge=SESSION_TTL_MS_MIN, le=SESSION_TTL_MS_MAX)]
    client_name: Annotated[str, Meta(max_length=CLIENT_NAME_BYTES_MAX)]
    options: OpeningOptions


class AddToken(LeaderOperation[None], tag=193):
    """Add a token. Fails with CONFLICT if a different token has this name."""

    label: ClassVar[str] = "authorization_add_token"
    since: ClassVar[int] = 2
    name: TokenName
    rights: Permissions
    seals: Seals


class GrantRights(LeaderOperation[None], tag=194):
    """Add permissions to a token. Fails with UNSET if there is no such token."""

    label: ClassVar[str] = "authorization_grant_rights"
    since: ClassVar[int] = 2
    name: TokenName
    rights: Permissions


class RevokeRights(LeaderOperation[bool], tag=195):
    """Remove permissions from a token. Fails with UNSET if there is no such token.

    Returns whether the token had any of them. If it did, all of its sessions end.
    """

    label: ClassVar[str] = "authorization_revoke_rights"
    since: ClassVar[int] = 2
    name: TokenName
    rights: Permissions


class RotateToken(LeaderOperation[None], tag=196):
    """Give a token a new secret. Fails with UNSET if there is no such token.

    Earlier secrets stay valid for at most `keep_ms`. Sessions are unaffected.
    """

    label: ClassVar[str] = "authorization_rotate_token"
    since: ClassVar[int] = 2
    name: TokenName
    seals: Seals
    keep_ms: Duration


class SealToken(LeaderOperation[None], tag=197):
    """Reseal a token's secret while the cluster secret rotates: replace the seals that start with
    `before`.
    """

    label: ClassVar[str] = "authorization_seal_token"
    since: ClassVar[int] = 2
    name: TokenName
    before: Seal
    seals: Seals


class RemoveToken(LeaderOperation[bool], tag=198):
    """Remove a token and end its sessions. Returns whether it existed."""

    label: ClassVar[str] = "authorization_remove_token"
    since: ClassVar[int] = 2
    name: TokenName


class SetAccess(LeaderOperation[None], tag=199):
    """Set the authentication mode. Enforcing authentication ends all anonymous sessions."""

    label: ClassVar[str] = "authorization_set_access"
    since: ClassVar[int] = 2
    access: Annotated[int, Meta(ge=0, le=3)]


class ObserveAccess(LeaderOperation[None], tag=200):
    """Switch to permissive mode. If authentication was enforced, it is enforced again after `for_ms`."""

    label: ClassVar[str] = "authorization_observe_access"
    since: ClassVar[int] = 3
    for_ms: Duration


def open_session_operation(
    nonce: bytes, ttl_ms: int, client_name: str, principal: str, origin: Origin | None = None
) -> Operation[int]:
    """Return the operation that opens a session for a token, or for an unauthenticated client."""
    if origin is not None:
        return OpenSessionMapped(nonce, ttl_ms, client_name, OpeningOptions(principal, origin))
    if principal == ANONYMOUS:
        return OpenSession(nonce, ttl_ms, client_name)
    return OpenTokenSession(nonce, ttl_ms, client_name, principal)
