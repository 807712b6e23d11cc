"""Admin requests for tokens, permissions and the authentication mode. See `dispatch.py`.

The admin client generates each token's secret, so that requests are safe to retry.
"""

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
# after this, a cluster that enforced authentication does so again
OBSERVE_DURATION_MS: Final = 24 * 3600 * 1000
DEAD_LETTER_DENIALS_MAX: Final = 100  # queues per response
_QUEUES_PER_YIELD: Final = 1000
_NO_SECRET: Final = "tokens need a cluster secret: set the same `secret` on all replicas"


class TokenRequests:
    """The token requests by wire name. They always need an authenticated administrator."""

    def __init__(
        self, engine: Engine, machine: Machine, proposer: InternalProposer, sealer: Sealer, audit: Audit
    ) -> None:
        self._engine = engine
        self._machine = machine
        self._proposer = proposer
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
        """Create a token."""
        check_token_name(name)
        _check_rights(rights)
        await self._propose(AddToken(name, rights, self._seal_secret(name, secret)), name)

    async def _list(self) -> list[dict[str, Any]]:
        """List all tokens with their permissions, and their numbers of secrets and sessions."""
        if not self._engine.is_ready_leader:
            raise NotLeaderError("this replica is not the leader")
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
        """Grant permissions to a token."""
        _check_rights(rights)
        await self._propose(GrantRights(name, rights), name)

    async def _revoke(self, name: TokenName, rights: Permissions) -> bool:
        """Revoke permissions from a token. Return whether it had any of them."""
        return bool(await self._propose(RevokeRights(name, rights), name))

    async def _list_dead_letter_denials(self, name: TokenName) -> list[tuple[str, str]]:
        """List [queue, dead-letter queue] pairs where a token may write the first but not the second."""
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
        """Give a token a new secret, and keep the old secret valid for `keep_ms`."""
        await self._propose(RotateToken(name, self._seal_secret(name, secret), keep_ms), name)

    async def _remove(self, name: TokenName) -> bool:
        """Remove a token. Return whether it existed."""
        return bool(await self._propose(RemoveToken(name), name))

    async def _access(self, access: Literal["observe", "on"] | None) -> str:
        """Set the authentication mode, unless `access` is None. Return the current mode."""
        if access is not None:
            await self._propose(self._access_operation(access), "")
        elif not self._engine.is_ready_leader:
            raise NotLeaderError("this replica is not the leader")
        return self._machine.tokens.access.name.lower()

    def _access_operation(self, access: Literal["observe", "on"]) -> SetAccess | ObserveAccess:
        if access == "on":
            return SetAccess(Access.CLOSED)
        can_expire = self._machine.version >= ObserveAccess.since
        return ObserveAccess(OBSERVE_DURATION_MS) if can_expire else SetAccess(Access.OBSERVED)

    async def _list_permissive_denials(self) -> list[tuple[str, str, int]]:
        """List what permissive mode allowed on this replica: [client, missing permission, count]."""
        return [(*denial_key, count) for denial_key, count in self._audit.permissive_denials.items()]

    async def _list_denials(self) -> list[tuple[Any, ...]]:
        """List recent denials here: [seconds ago, token, client, request, missing permission, count]."""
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
                raise RequestImpossible(f"there is no token {name!r}: see `raftcoord token list`")
            case Code.CONFLICT:
                raise RequestImpossible(
                    f"token {name!r} already exists: change it with `raftcoord token grant`, or "
                    "choose another name"
                )
            case Code.LIMIT:
                raise RequestImpossible("too many tokens or permissions: remove some first")
        raise RequestImpossible(str(payload))


def _can_write(rights: Permissions, name: bytes) -> bool:
    return rights.permits(MissingPermission(Needs.WRITE, path_of(name) or WILDCARD))


def _check_rights(rights: Permissions) -> None:
    for grant in (*rights.reads, *rights.writes):
        check_pattern(grant)
