"""Replicated authentication state: access tokens, their permissions and sealed secrets, and the auth mode.

Invariants:
  1. The command that revokes a permission also ends the token's sessions. A live session therefore still has
     every permission with which its commands were authorized, and all replicas release its locks at the same
     log position.
  2. A session is opened only for a token that exists, or anonymously while authentication is not enforced.
  3. Rotating a token's secret ends no session.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from raftcoord.machine.auth_observe import ObserveMode
from raftcoord.machine.context import Context
from raftcoord.machine.outcome import DONE, OK, Result
from raftcoord.machine.sizes import size_of_stored
from raftcoord.machine.snapshot import SnapshotObject
from raftcoord.protocol.authorization import (
    ACCESS_KEY,
    Access,
    AddToken,
    GrantRights,
    ObserveAccess,
    RemoveToken,
    RevokeRights,
    RotateToken,
    SealToken,
    SetAccess,
)
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.permissions import PATTERNS_MAX, Permissions
from raftcoord.protocol.tokens import ANONYMOUS, KEYS_MAX, SECRET_PRINCIPAL

TOKENS_MAX: Final = 10_000
_NO_TOKEN: Final[Result] = (int(Code.UNSET), None)
_NAME_TAKEN: Final[Result] = (int(Code.CONFLICT), None)
_TOO_MANY: Final[Result] = (int(Code.LIMIT), None)


class SealedKey:
    """One sealed secret of a token. `until_ms` is when it expires, or 0 for the current secret."""

    __slots__ = ("seals", "until_ms")

    def __init__(self, seals: tuple[bytes, ...], until_ms: int = 0) -> None:
        self.seals, self.until_ms = seals, until_ms

    def __repr__(self) -> str:
        return f"<SealedKey seals={len(self.seals)} until_ms={self.until_ms}>"


class StoredToken:
    """A token in the replicated state. `keys` is ordered newest first."""

    __slots__ = ("keys", "mark", "name", "rights", "size_bytes")

    def __init__(self, name: str, rights: Permissions, keys: tuple[SealedKey, ...], mark: int) -> None:
        self.name = name
        self.rights = rights
        self.keys = keys
        self.mark = mark
        self.size_bytes = 0

    def __repr__(self) -> str:
        return f"<StoredToken {self.name!r} {self.rights!r} keys={len(self.keys)}>"

    def fields(self) -> list[Any]:
        """Return the snapshot fields."""
        rights = self.rights
        return [
            self.name,
            [list(rights.reads), list(rights.writes), rights.admin],
            [[list(key.seals), key.until_ms] for key in self.keys],
        ]


class Tokens:
    """The token table and the authentication mode.

    Args:
        end_sessions: ends all sessions of a principal.

    Attributes:
        changes: counts the changes to tokens or to the mode that this process has applied.
        access_updates: counts the times that the mode was set, even to the same value.
        observe_mode: the time limit on permissive mode.
    """

    tag: Final = "tokens"

    def __init__(self, context: Context, end_sessions: Callable[[str], None]) -> None:
        self._context, self._end_sessions = context, end_sessions
        self.table: dict[bytes, StoredToken] = {}
        self.changes = self.access_updates = 0
        self.observe_mode = ObserveMode(context, self._set_access)
        self.handlers: Mapping[type[Operation[Any]], Callable[[Any], Result]] = {
            AddToken: self._add,
            GrantRights: self._grant,
            RevokeRights: self._revoke,
            RotateToken: self._rotate,
            SealToken: self._seal,
            RemoveToken: self._remove,
            SetAccess: lambda operation: self._set_access(Access(operation.access)),
            ObserveAccess: self._observe,
        }

    def __repr__(self) -> str:
        return f"<Tokens {len(self.table)} access={self.access.name}>"

    @property
    def access(self) -> Access:
        """The authentication mode."""
        return Access(self._context.metadata.get(ACCESS_KEY, Access.OPEN))

    def needs_token(self, *, is_local: bool) -> bool:
        """Whether a replica refuses anonymous clients. `is_local` means that it listens only on loopback."""
        if self.access is Access.CLOSED_BEYOND_LOOPBACK:
            return bool(self.table) or not is_local
        return self.access is Access.CLOSED

    def admits(self, principal: str) -> bool:
        """Whether a session may be opened for `principal`, which the replica has already authenticated."""
        if principal == ANONYMOUS:
            return not self.needs_token(is_local=True)
        return principal == SECRET_PRINCIPAL or principal.encode() in self.table

    def permits(self, principal: str, operation: Operation[Any]) -> bool:
        """Whether `principal` may currently perform `operation`. Used to reauthorize deferred actions."""
        token = self.find(principal)
        if token is None:
            return principal in (ANONYMOUS, SECRET_PRINCIPAL) and self.admits(principal)
        return token.rights.missing_permission(operation) is None

    def find(self, name: str) -> StoredToken | None:
        """Return the named token, or None if it does not exist."""
        return self.table.get(name.encode())

    def is_read_only(self, name: str) -> bool:
        """Whether the named token exists and has neither write nor admin permission."""
        token = self.find(name)
        return token is not None and not (token.rights.writes or token.rights.admin)

    def _add(self, operation: AddToken) -> Result:
        existing, seals = self.find(operation.name), tuple(operation.seals)
        if existing is not None:
            is_retry = existing.keys[0].seals == seals and existing.rights == operation.rights
            return DONE if is_retry else _NAME_TAKEN
        if len(self.table) >= TOKENS_MAX:
            return _TOO_MANY
        was_open = self.admits(ANONYMOUS)
        token = StoredToken(
            operation.name, operation.rights, (SealedKey(seals),), self._context.cow.generation
        )
        self.table[operation.name.encode()] = token
        self._on_changed(token)
        if was_open and not self.admits(ANONYMOUS):
            self._invalidate(ANONYMOUS)
        return DONE

    def _grant(self, operation: GrantRights) -> Result:
        token = self._find_for_update(operation.name)
        if token is None:
            return _NO_TOKEN
        rights = token.rights.union(operation.rights)
        if max(len(rights.reads), len(rights.writes)) > PATTERNS_MAX:
            return _TOO_MANY
        token.rights = rights
        self._on_changed(token)
        return DONE

    def _revoke(self, operation: RevokeRights) -> Result:
        token = self._find_for_update(operation.name)
        if token is None:
            return _NO_TOKEN
        rights = token.rights.without(operation.rights)
        if rights == token.rights:
            return OK, False
        token.rights = rights
        self._on_changed(token)
        self._invalidate(token.name)
        return OK, True

    def _rotate(self, operation: RotateToken) -> Result:
        token = self._find_for_update(operation.name)
        if token is None:
            return _NO_TOKEN
        newest = SealedKey(tuple(operation.seals))
        if token.keys[0].seals == newest.seals:
            return DONE
        until_ms = self._context.now_ms + operation.keep_ms
        older = [SealedKey(key.seals, min(key.until_ms or until_ms, until_ms)) for key in token.keys]
        token.keys = (newest, *(older[: KEYS_MAX - 1] if operation.keep_ms else ()))
        self._on_changed(token)
        self._set_deadline(token)
        if not operation.keep_ms:
            self._context.applied.invalidated_principals.append(token.name)
        return DONE

    def _seal(self, operation: SealToken) -> Result:
        token = self._find_for_update(operation.name)
        if token is None:
            return _NO_TOKEN
        token.keys = tuple(
            SealedKey(tuple(operation.seals), key.until_ms) if key.seals[0] == operation.before else key
            for key in token.keys
        )
        self._on_changed(token)
        return DONE

    def _remove(self, operation: RemoveToken) -> Result:
        token = self.table.pop(operation.name.encode(), None)
        if token is None:
            return OK, False
        self.changes += 1
        self._context.store_bytes -= token.size_bytes
        self._context.deadlines.clear(self, token.name.encode())
        self._invalidate(token.name)
        return OK, True

    def _set_access(self, access: Access) -> Result:
        """Set the authentication mode, and evict anonymous clients if it now requires a token."""
        was_open = self.admits(ANONYMOUS)
        self.observe_mode.end()
        self._context.metadata[ACCESS_KEY] = access
        self.changes += 1
        self.access_updates += 1
        if was_open and not self.admits(ANONYMOUS):
            self._invalidate(ANONYMOUS)
        return DONE

    def _observe(self, operation: ObserveAccess) -> Result:
        self.observe_mode.start(self.access, operation.for_ms)
        self._context.metadata[ACCESS_KEY] = Access.OBSERVED
        self.changes += 1
        self.access_updates += 1
        return DONE

    def _invalidate(self, principal: str) -> None:
        """End a principal's sessions, and tell the server to close its connections."""
        self._context.applied.invalidated_principals.append(principal)
        self._end_sessions(principal)

    def _find_for_update(self, name: str) -> StoredToken | None:
        token = self.find(name)
        if token is not None:
            self._context.touch(token)
        return token

    def _on_changed(self, token: StoredToken) -> None:
        self.changes += 1
        self._context.grow_unnamed(token, size_of_stored(token.fields()) - token.size_bytes)

    def _set_deadline(self, token: StoredToken) -> None:
        name, expiries_ms = token.name.encode(), [key.until_ms for key in token.keys if key.until_ms]
        if expiries_ms:
            self._context.deadlines.set(self, name, min(expiries_ms), 0)
        else:
            self._context.deadlines.clear(self, name)

    def expire(self, name: bytes) -> None:
        """Drop a token's expired secrets, and make its connections authenticate again."""
        token, now_ms = self.table[name], self._context.now_ms
        self._context.touch(token)
        token.keys = tuple(key for key in token.keys if not 0 < key.until_ms <= now_ms)
        self._on_changed(token)
        self._set_deadline(token)
        self._context.applied.invalidated_principals.append(token.name)

    # Snapshots and backups.

    def snapshot_objects(self) -> list[SnapshotObject]:
        """Return the tokens to write to a snapshot."""
        return list(self.table.values())

    def decode(self, fields: list[Any]) -> StoredToken:
        """Rebuild a token from its snapshot fields, insert it and return it. The caller accounts for it."""
        name, rights, keys = fields
        token = StoredToken(
            name,
            msgspec.convert(rights, Permissions),
            tuple(SealedKey(tuple(seals), until_ms) for seals, until_ms in keys),
            self._context.cow.generation,
        )
        self.table[name.encode()] = token
        self._set_deadline(token)
        return token

    def remove_all(self) -> None:
        """Remove all tokens from a store that is being restored as a new cluster."""
        for name in list(self.table):
            self._remove(RemoveToken(name.decode()))
