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
from raftcoord.protocol.permissions import WILDCARD, MissingPermission, Permissions, check_pattern, path_of
from raftcoord.protocol.tokens import SECRET_BYTES, Sealer, check_token_name
from raftcoord.raft.interface import Engine, NotLeaderError
from raftcoord.server.auth.audit import Audit
from raftcoord.server.proposals.internal_proposer import InternalProposer

Secret: TypeAlias = Annotated[bytes, Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]
OBSERVE_DURATION_MS: Final = 24 * 3600 * 1000  # then a cluster that was closed closes again
DEAD_LETTER_DENIALS_MAX: Final = 100  # queues in one answer
_QUEUES_PER_YIELD: Final = 1000
_NO_SECRET: Final = (
    "the replicas have no `secret`, and without one there are no tokens: give all of them the same one"
)


class TokenRequests:
    """The requests about tokens, by their names on the wire; for proven administrators only."""

    def __init__(
        self, engine: Engine, machine: Machine, proposer: InternalProposer, sealer: Sealer, audit: Audit
    ) -> None:
        self._engine, self._machine, self._proposer = engine, machine, proposer
        self._sealer, self._audit = sealer, audit
        self.requests: Mapping[str, Callable[..., Coroutine[Any, Any, Any]]] = {
            "token_add": self._add,
            "token_list": self._list,
            "token_grant": self._grant,
            "token_revoke": self._revoke,
            "token_buries": self._list_dead_letter_denials,
            "token_rotate": self._rotate,
            "token_remove": self._remove,
            "access": self._access,
            "access_notes": self._list_permissive_denials,
            "refusals": self._list_denials,
        }

    def __repr__(self) -> str:
        return f"<TokenRequests {sorted(self.requests)}>"

    async def _add(self, name: str, secret: Secret, rights: Permissions) -> None:
        """Add a token."""
        check_token_name(name)
        _check_rights(rights)
        await self._propose(AddToken(name, rights, self._seal_secret(name, secret)), name)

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

    async def _grant(self, name: TokenName, rights: Permissions) -> None:
        """Let a token permit more."""
        _check_rights(rights)
        await self._propose(GrantRights(name, rights), name)

    async def _revoke(self, name: TokenName, rights: Permissions) -> bool:
        """Let a token permit less; return whether it had such a grant."""
        return bool(await self._propose(RevokeRights(name, rights), name))

    async def _list_dead_letter_denials(self, name: TokenName) -> list[tuple[str, str]]:
        """Return the queues that a token may write, and whose dead letters go where it may not write."""
        token, denials = self._machine.tokens.find(name), list[tuple[str, str]]()
        for number, (queue, dead_letter_queue) in enumerate(self._machine.dead_letters()):
            if token is None or len(denials) == DEAD_LETTER_DENIALS_MAX:
                break
            if not number % _QUEUES_PER_YIELD:
                await asyncio.sleep(0)
            if (
                dead_letter_queue
                and _can_write(token.rights, queue)
                and not _can_write(token.rights, dead_letter_queue)
            ):
                denials.append((path_of(queue) or "", path_of(dead_letter_queue) or ""))
        return denials

    async def _rotate(self, name: TokenName, secret: Secret, keep_ms: Duration) -> None:
        """Give a token another secret."""
        await self._propose(RotateToken(name, self._seal_secret(name, secret), keep_ms), name)

    async def _remove(self, name: TokenName) -> bool:
        """Remove a token; return whether it existed."""
        return bool(await self._propose(RemoveToken(name), name))

    async def _access(self, access: Literal["observe", "on"] | None) -> str:
        """Say who needs a token from now on; return who does."""
        if access is not None:
            await self._propose(self._access_operation(access), "")
        elif not self._engine.is_ready_leader:
            raise NotLeaderError("this replica does not lead")
        return self._machine.tokens.access.name.lower()

    def _access_operation(self, access: Literal["observe", "on"]) -> SetAccess | ObserveAccess:
        if access == "on":
            return SetAccess(Access.CLOSED)
        can_expire = self._machine.version >= ObserveAccess.since
        return ObserveAccess(OBSERVE_DURATION_MS) if can_expire else SetAccess(Access.OBSERVED)

    async def _list_permissive_denials(self) -> list[tuple[str, str, int]]:
        """Return who would have been refused what by this replica, and how often."""
        return [(*denial_key, count) for denial_key, count in self._audit.permissive_denials.items()]

    async def _list_denials(self) -> list[tuple[Any, ...]]:
        """Return whom this replica refused last: [seconds ago, token, who, what, what is missing, times]."""
        now = asyncio.get_running_loop().time()
        return [(now - last.at, *denial, last.times) for denial, last in self._audit.recent_denials.items()]

    def _seal_secret(self, name: str, secret: bytes) -> list[bytes]:
        if not self._sealer.can_seal:
            raise RequestImpossible(_NO_SECRET)
        return self._sealer.seal(name, secret)

    async def _propose(self, operation: LeaderOperation[Any], name: str) -> Any:
        code, payload = await self._proposer.apply(operation)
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


def _can_write(rights: Permissions, name: bytes) -> bool:
    return rights.permits(MissingPermission(Needs.WRITE, path_of(name) or WILDCARD))


def _check_rights(rights: Permissions) -> None:
    for grant in (*rights.reads, *rights.writes):
        check_pattern(grant)
