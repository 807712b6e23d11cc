"""What administrators can ask about tokens, and about who needs one. See `dispatch.py`.

An administrator makes the secret of a token himself, so that a request can be repeated.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping
from typing import Annotated, Any, Final, Literal, TypeAlias

from msgspec import Meta

from raftcoord.machine import Machine
from raftcoord.protocol.authorization import (
    Access,
    AddToken,
    GrantRights,
    ObserveAccess,
    RemoveToken,
    RevokeRights,
    RotateToken,
    SetAccess,
    TokenName,
)
from raftcoord.protocol.errors import Code, RequestImpossible
from raftcoord.protocol.operation import Duration, LeaderOperation, Needs
from raftcoord.protocol.permissions import EVERYTHING, MissingPermission, Rights, check_grant, path_of
from raftcoord.protocol.tokens import SECRET_BYTES, Sealer, check_token_name
from raftcoord.raft.interface import Engine, NotLeaderError
from raftcoord.server.auth.audit import Audit
from raftcoord.server.proposals.internal_proposer import InternalProposer

Secret: TypeAlias = Annotated[bytes, Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]
OBSERVED_MS: Final = 24 * 3600 * 1000  # then a cluster that was closed closes again
BURIED_MAX: Final = 100  # queues in one answer
_LOOKED_AT_ONCE: Final = 1000
_NO_SECRET: Final = (
    "the replicas have no `secret`, and without one there are no tokens: give all of them the same one"
)


class TokenRequests:
    """The requests about tokens, by their names on the wire; for proven administrators only."""

    def __init__(
        self, engine: Engine, machine: Machine, leader_log: InternalProposer, sealer: Sealer, audit: Audit
    ) -> None:
        self._engine, self._machine, self._leader_log = engine, machine, leader_log
        self._sealer, self._audit = sealer, audit
        self.requests: Mapping[str, Callable[..., Coroutine[Any, Any, Any]]] = {
            "token_add": self._add,
            "token_list": self._list,
            "token_grant": self._grant,
            "token_revoke": self._revoke,
            "token_buries": self._buries,
            "token_rotate": self._rotate,
            "token_remove": self._remove,
            "access": self._access,
            "access_notes": self._notes,
            "refusals": self._refusals,
        }

    def __repr__(self) -> str:
        return f"<TokenRequests {sorted(self.requests)}>"

    async def _add(self, name: str, secret: Secret, rights: Rights) -> None:
        """Add a token."""
        check_token_name(name)
        _check_rights(rights)
        await self._log(AddToken(name, rights, self._seals(name, secret)), name)

    async def _list(self) -> list[dict[str, Any]]:
        """Describe all tokens."""
        if not self._engine.is_ready_leader:
            raise NotLeaderError("this replica does not lead")
        sessions = Counter(view.token for view in self._machine.sessions())
        return [
            {
                "name": token.name,
                "read": list(token.rights.reads),
                "write": list(token.rights.writes),
                "admin": token.rights.admin,
                "secrets": len(token.keys),
                "sessions": sessions[token.name],
            }
            for token in self._machine.tokens.table.values()
        ]

    async def _grant(self, name: TokenName, rights: Rights) -> None:
        """Let a token permit more."""
        _check_rights(rights)
        await self._log(GrantRights(name, rights), name)

    async def _revoke(self, name: TokenName, rights: Rights) -> bool:
        """Let a token permit less; return whether it had such a grant."""
        return bool(await self._log(RevokeRights(name, rights), name))

    async def _buries(self, name: TokenName) -> list[tuple[str, str]]:
        """Return the queues that a token may write, and whose dead letters go where it may not write."""
        token, found = self._machine.tokens.find(name), list[tuple[str, str]]()
        for number, (queue, letters) in enumerate(self._machine.dead_letters()):
            if token is None or len(found) == BURIED_MAX:
                break
            if not number % _LOOKED_AT_ONCE:
                await asyncio.sleep(0)
            if letters and _may_write(token.rights, queue) and not _may_write(token.rights, letters):
                found.append((path_of(queue) or "", path_of(letters) or ""))
        return found

    async def _rotate(self, name: TokenName, secret: Secret, keep_ms: Duration) -> None:
        """Give a token another secret."""
        await self._log(RotateToken(name, self._seals(name, secret), keep_ms), name)

    async def _remove(self, name: TokenName) -> bool:
        """Remove a token; return whether it existed."""
        return bool(await self._log(RemoveToken(name), name))

    async def _access(self, access: Literal["observe", "on"] | None) -> str:
        """Say who needs a token from now on; return who does."""
        if access is not None:
            await self._log(self._change_of(access), "")
        elif not self._engine.is_ready_leader:
            raise NotLeaderError("this replica does not lead")
        return self._machine.tokens.access.name.lower()

    def _change_of(self, access: Literal["observe", "on"]) -> SetAccess | ObserveAccess:
        if access == "on":
            return SetAccess(Access.CLOSED)
        has_end = self._machine.version >= ObserveAccess.since
        return ObserveAccess(OBSERVED_MS) if has_end else SetAccess(Access.OBSERVED)

    async def _notes(self) -> list[tuple[str, str, int]]:
        """Return who would have been refused what by this replica, and how often."""
        return [(*note, count) for note, count in self._audit.notes.items()]

    async def _refusals(self) -> list[tuple[Any, ...]]:
        """Return whom this replica refused last: [seconds ago, token, who, what, what is missing, times]."""
        now = asyncio.get_running_loop().time()
        return [(now - last.at, *refusal, last.times) for refusal, last in self._audit.refusals.items()]

    def _seals(self, name: str, secret: bytes) -> list[bytes]:
        if not self._sealer.can_seal:
            raise RequestImpossible(_NO_SECRET)
        return self._sealer.seal(name, secret)

    async def _log(self, operation: LeaderOperation[Any], name: str) -> Any:
        code, payload = await self._leader_log.apply(operation)
        match code:
            case Code.OK:
                return payload
            case Code.UNSET:
                raise RequestImpossible(f"there is no token {name!r}: `raftcoord token list` shows all")
            case Code.CONFLICT:
                raise RequestImpossible(
                    f"there is a token {name!r} already: use `raftcoord token grant`, or another name"
                )
            case Code.LIMIT:
                raise RequestImpossible("there are too many tokens or grants: remove some first")
        raise RequestImpossible(str(payload))


def _may_write(rights: Rights, name: bytes) -> bool:
    return rights.permits(MissingPermission(Needs.WRITE, path_of(name) or EVERYTHING))


def _check_rights(rights: Rights) -> None:
    for grant in (*rights.reads, *rights.writes):
        check_grant(grant)
