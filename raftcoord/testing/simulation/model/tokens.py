"""What the operations on tokens mean: who may have a session, and whose sessions end."""

from __future__ import annotations

from typing import Any, Final

from raftcoord.protocol.authorization import (
    Access,
    AddToken,
    GrantRights,
    ObserveAccess,
    OpenTokenSession,
    RemoveToken,
    RevokeRights,
    RotateToken,
    SealToken,
    SetAccess,
)
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import LeaderOperation, Operation
from raftcoord.protocol.permissions import MissingPermission, Rights, needed_by
from raftcoord.protocol.sessions import OpenSession
from raftcoord.protocol.tokens import SECRET_BEARER
from raftcoord.testing.simulation.model.store import Answer
from raftcoord.testing.world.violation import Violation

NOBODY: Final = ""
_DONE: Final[Answer] = (Code.OK, None)


def _grants_of(rights: Rights) -> set[str]:
    """Return each grant as a text of its own."""
    admin = {"admin"} if rights.admin else set[str]()
    return {f"read {grant}" for grant in rights.reads} | {f"write {grant}" for grant in rights.writes} | admin


def _has(held: str, needed: MissingPermission) -> bool:
    """Whether one grant is enough for something that an operation needs; only changes ask."""
    verb, _, grant = held.partition(" ")
    covers = grant == "*" or grant == needed.grant or (grant.endswith("/") and needed.grant.startswith(grant))
    return verb == "write" and covers


class TokenModel:
    """Tokens as sets of grants, and the owner of each session.

    Attributes:
        lost: the owners whose sessions ended with the last operation.
    """

    operations = frozenset(
        {AddToken, GrantRights, RevokeRights, RotateToken, SealToken, RemoveToken, SetAccess, ObserveAccess}
    )

    def __init__(self) -> None:
        self.grants: dict[str, set[str]] = {}
        self.seals: dict[str, list[bytes]] = {}
        self.access = Access.OPEN
        self.owners: dict[int, str] = {}
        self.lost: set[str] = set()

    def __repr__(self) -> str:
        return f"<TokenModel {sorted(self.grants)} {self.access.name}>"

    def admits(self, owner: str) -> bool:
        """Whether the log opens a session for this owner."""
        if owner == NOBODY:
            if self.access is Access.CLOSED_BEYOND_LOOPBACK:
                return not self.grants
            return self.access is not Access.CLOSED
        return owner == SECRET_BEARER or owner in self.grants

    def only_reads(self, owner: str) -> bool:
        """Whether a token permits nothing but to read."""
        return owner in self.grants and all(grant.startswith("read ") for grant in self.grants[owner])

    def permits(self, owner: str, operation: Operation[Any]) -> bool:
        """Whether this owner may have an operation done."""
        if owner in (NOBODY, SECRET_BEARER):
            return self.admits(owner)
        held = self.grants.get(owner, set())
        return all(any(_has(grant, needed) for grant in held) for needed in needed_by(operation))

    def check_owner(self, session: int, owner: str) -> None:
        """The client of a session has proved this token, and no other."""
        if self.owners[session] != owner:
            text = f"session {session} belongs to {self.owners[session]!r}, and not to {owner!r}"
            raise Violation("a session ends with its token", text)

    def opened(self, operation: OpenSession | OpenTokenSession, known: int | None) -> str | None:
        """Return the owner of a session that is opened; None if it must not be opened.

        Args:
            known: the session that was opened with the same nonce before.
        """
        owner = operation.token if isinstance(operation, OpenTokenSession) else NOBODY
        may_have_it = self.admits(owner) if known is None else self.owners[known] == owner
        return owner if may_have_it else None

    def apply(self, operation: LeaderOperation[Any]) -> Answer:
        """Return what an operation answers."""
        nobody_was_admitted, self.lost = self.admits(NOBODY), set()
        answer = self._apply(operation)
        if nobody_was_admitted and not self.admits(NOBODY):
            self.lost.add(NOBODY)
        return answer

    def _apply(self, operation: Any) -> Answer:
        if isinstance(operation, SetAccess):
            self.access = Access(operation.access)
            return _DONE
        if isinstance(operation, ObserveAccess):  # for longer than a run lasts
            self.access = Access.OBSERVED
            return _DONE
        name = operation.name
        if isinstance(operation, AddToken):
            new = _grants_of(operation.rights), operation.seals
            if (
                self.grants.setdefault(name, new[0]) != new[0]
                or self.seals.setdefault(name, new[1]) != new[1]
            ):
                return Code.CONFLICT, None
            return _DONE
        if isinstance(operation, RemoveToken):
            if self.grants.pop(name, None) is None:
                return Code.OK, False
            del self.seals[name]
            self.lost.add(name)
            return Code.OK, True
        if name not in self.grants:
            return Code.UNSET, None
        if isinstance(operation, GrantRights):
            self.grants[name] = self.grants[name] | _grants_of(operation.rights)
        elif isinstance(operation, RotateToken):
            self.seals[name] = operation.seals
        elif isinstance(operation, RevokeRights):
            taken = self.grants[name] & _grants_of(operation.rights)
            self.grants[name] = self.grants[name] - taken
            self.lost |= {name} if taken else set()
            return Code.OK, bool(taken)
        return _DONE
