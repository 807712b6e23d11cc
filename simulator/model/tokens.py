"""Reference model of token operations: which principals may open a session, and which sessions end."""

from typing import Any, Final

from raftcoord.protocol.authorization import (
    Access,
    AddToken,
    GrantRights,
    ObserveAccess,
    OpenSessionMapped,
    OpenTokenSession,
    RemoveToken,
    RevokeRights,
    RotateToken,
    SealToken,
    SetAccess,
)
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import LeaderOperation, Operation
from raftcoord.protocol.permissions import MissingPermission, Permissions, required_permissions
from raftcoord.protocol.sessions import OpenSession
from raftcoord.protocol.tokens import SECRET_PRINCIPAL
from raftcoord.testing.world.violation import Violation
from simulator.model.store import OperationResult

ANONYMOUS: Final = ""
_DONE: Final[OperationResult] = (Code.OK, None)


def _permissions_of(rights: Permissions) -> set[str]:
    """Return the permissions as strings, such as "read jobs/"."""
    admin = {"admin"} if rights.admin else set[str]()
    return (
        {f"read {permission}" for permission in rights.reads}
        | {f"write {permission}" for permission in rights.writes}
        | admin
    )


def _covers(held: str, needed: MissingPermission) -> bool:
    """Whether permission `held` covers `needed`. Only used for writes."""
    verb, _, permission = held.partition(" ")
    covers = (
        permission == "*"
        or permission == needed.pattern
        or (permission.endswith("/") and needed.pattern.startswith(permission))
    )
    return verb == "write" and covers


class TokenModel:
    """The permissions of each token, and the owner of each session.

    Attributes:
        lost: the owners whose sessions the last operation ended.
    """

    operations = frozenset(
        {AddToken, GrantRights, RevokeRights, RotateToken, SealToken, RemoveToken, SetAccess, ObserveAccess}
    )

    def __init__(self) -> None:
        self.permissions: dict[str, set[str]] = {}
        self.seals: dict[str, list[bytes]] = {}
        self.access = Access.OPEN
        self.owners: dict[int, str] = {}
        self.lost: set[str] = set()

    def __repr__(self) -> str:
        return f"<TokenModel {sorted(self.permissions)} {self.access.name}>"

    def admits(self, owner: str) -> bool:
        """Whether this owner may open a session."""
        if owner == ANONYMOUS:
            if self.access is Access.CLOSED_BEYOND_LOOPBACK:
                return not self.permissions
            return self.access is not Access.CLOSED
        return owner == SECRET_PRINCIPAL or owner in self.permissions

    def is_read_only(self, owner: str) -> bool:
        """Whether a token exists and has only read permissions."""
        return owner in self.permissions and all(
            permission.startswith("read ") for permission in self.permissions[owner]
        )

    def permits(self, owner: str, operation: Operation[Any]) -> bool:
        """Whether this owner is authorized for an operation."""
        if owner in (ANONYMOUS, SECRET_PRINCIPAL):
            return self.admits(owner)
        held = self.permissions.get(owner, set())
        return all(
            any(_covers(permission, needed) for permission in held)
            for needed in required_permissions(operation)
        )

    def check_owner(self, session: int, owner: str) -> None:
        """Check that a session belongs to the token that its client authenticated with."""
        if self.owners[session] != owner:
            text = f"session {session} belongs to {self.owners[session]!r}, expected {owner!r}"
            raise Violation("a session ends with its token", text)

    def owner_of_new_session(
        self, operation: OpenSession | OpenTokenSession | OpenSessionMapped, existing_session: int | None
    ) -> str | None:
        """Return the owner of a session that is being opened, or None if the request must be denied.

        Args:
            existing_session: the session that was already opened with the same nonce, if any.
        """
        owner = operation.token if isinstance(operation, OpenTokenSession) else ANONYMOUS
        if isinstance(operation, OpenSessionMapped):
            owner = operation.options.token
        may_have_it = (
            self.admits(owner) if existing_session is None else self.owners[existing_session] == owner
        )
        return owner if may_have_it else None

    def apply(self, operation: LeaderOperation[Any]) -> OperationResult:
        """Apply an operation, update `lost`, and return the expected result."""
        anonymous_was_admitted, self.lost = self.admits(ANONYMOUS), set()
        result = self._apply(operation)
        if anonymous_was_admitted and not self.admits(ANONYMOUS):
            self.lost.add(ANONYMOUS)
        return result

    def _apply(self, operation: Any) -> OperationResult:
        if isinstance(operation, SetAccess):
            self.access = Access(operation.access)
            return _DONE
        if isinstance(operation, ObserveAccess):  # the observation period outlasts any run
            self.access = Access.OBSERVED
            return _DONE
        name = operation.name
        if isinstance(operation, AddToken):
            new = _permissions_of(operation.rights), operation.seals
            if (
                self.permissions.setdefault(name, new[0]) != new[0]
                or self.seals.setdefault(name, new[1]) != new[1]
            ):
                return Code.CONFLICT, None
            return _DONE
        if isinstance(operation, RemoveToken):
            if self.permissions.pop(name, None) is None:
                return Code.OK, False
            del self.seals[name]
            self.lost.add(name)
            return Code.OK, True
        if name not in self.permissions:
            return Code.UNSET, None
        if isinstance(operation, GrantRights):
            self.permissions[name] = self.permissions[name] | _permissions_of(operation.rights)
        elif isinstance(operation, RotateToken):
            self.seals[name] = operation.seals
        elif isinstance(operation, RevokeRights):
            revoked = self.permissions[name] & _permissions_of(operation.rights)
            self.permissions[name] = self.permissions[name] - revoked
            self.lost |= {name} if revoked else set()
            return Code.OK, bool(revoked)
        return _DONE
