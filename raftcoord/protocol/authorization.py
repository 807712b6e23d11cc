"""The leader's operations that are about tokens, and about who needs one.

All of them may be repeated: an operator's connection may break before the answer.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, ClassVar, Final, TypeAlias

from msgspec import Meta

from raftcoord.protocol.operation import Duration, LeaderOperation
from raftcoord.protocol.permissions import Permissions
from raftcoord.protocol.sessions import CLIENT_NAME_BYTES_MAX, SESSION_TTL_MS_MAX, SESSION_TTL_MS_MIN, Nonce
from raftcoord.protocol.tokens import NAME_LENGTH_MAX, SEAL_BYTES

ACCESS_KEY: Final = "access"  # its name among the facts of the cluster
SECRETS_MAX: Final = 2  # of the replicas, while it changes
KEYS_MAX: Final = 8  # of one token, while it is rotated

TokenName: TypeAlias = Annotated[str, Meta(min_length=1, max_length=NAME_LENGTH_MAX)]
Seal: TypeAlias = Annotated[bytes, Meta(min_length=SEAL_BYTES, max_length=SEAL_BYTES)]
Seals: TypeAlias = Annotated[list[Seal], Meta(min_length=1, max_length=SECRETS_MAX)]


class Access(IntEnum):
    """Who needs a token. The log says it, so that every leader goes by the same."""

    OPEN = 0  # nobody: only clusters that began with release 0.1.0
    OBSERVED = 1  # nobody, but it is noted who would be refused
    CLOSED = 2  # everybody
    # Everybody, but for replicas that listen on loopback only while there are no tokens. So clusters begin.
    CLOSED_BEYOND_LOOPBACK = 3


class OpenTokenSession(LeaderOperation[int], tag=192):
    """Open a session for a client that has proved a token; else as `OpenSession`.

    UNAUTHENTICATED if the token was removed meanwhile.
    """

    label: ClassVar[str] = "authorization_open_token_session"
    since: ClassVar[int] = 2
    nonce: Nonce
    ttl_ms: Annotated[int, Meta(ge=SESSION_TTL_MS_MIN, le=SESSION_TTL_MS_MAX)]
    client_name: Annotated[str, Meta(max_length=CLIENT_NAME_BYTES_MAX)]
    token: TokenName


class AddToken(LeaderOperation[None], tag=193):
    """Add a token. CONFLICT if there is another one of this name."""

    label: ClassVar[str] = "authorization_add_token"
    since: ClassVar[int] = 2
    name: TokenName
    rights: Permissions
    seals: Seals


class GrantRights(LeaderOperation[None], tag=194):
    """Let a token permit more. UNSET if there is none of this name."""

    label: ClassVar[str] = "authorization_grant_rights"
    since: ClassVar[int] = 2
    name: TokenName
    rights: Permissions


class RevokeRights(LeaderOperation[bool], tag=195):
    """Take grants away from a token. If it had one of them, all its sessions end. UNSET."""

    label: ClassVar[str] = "authorization_revoke_rights"
    since: ClassVar[int] = 2
    name: TokenName
    rights: Permissions


class RotateToken(LeaderOperation[None], tag=196):
    """Give a token another secret. The ones before it count for `keep_ms` more. Its sessions stay. UNSET."""

    label: ClassVar[str] = "authorization_rotate_token"
    since: ClassVar[int] = 2
    name: TokenName
    seals: Seals
    keep_ms: Duration


class SealToken(LeaderOperation[None], tag=197):
    """The `secret` of the replicas changes: replace the seals of a secret, which begin with `before`."""

    label: ClassVar[str] = "authorization_seal_token"
    since: ClassVar[int] = 2
    name: TokenName
    before: Seal
    seals: Seals


class RemoveToken(LeaderOperation[bool], tag=198):
    """Remove a token, and end its sessions. Answers whether it existed."""

    label: ClassVar[str] = "authorization_remove_token"
    since: ClassVar[int] = 2
    name: TokenName


class SetAccess(LeaderOperation[None], tag=199):
    """State who needs a token from now on. If everybody does, the sessions of those without one end."""

    label: ClassVar[str] = "authorization_set_access"
    since: ClassVar[int] = 2
    access: Annotated[int, Meta(ge=0, le=3)]


class ObserveAccess(LeaderOperation[None], tag=200):
    """Let everybody in, and note who would be refused. A cluster that was closed closes again in `for_ms`."""

    label: ClassVar[str] = "authorization_observe_access"
    since: ClassVar[int] = 3
    for_ms: Duration
