"""Admin requests for membership changes, which the leader serves. See `dispatch.py`.

Each request returns a list of warnings once the change, or the pending request for it, is committed. The last
argument, `request_id`, stays the same across retries, so the change is applied at most once.
"""

from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Annotated, Any, TypeAlias

from msgspec import Meta

from raftcoord.members.membership import (
    MembershipChange,
    add_member,
    apply_once,
    move_member,
    remove_member,
    replace_member,
)
from raftcoord.protocol.addresses import parse_address
from raftcoord.raft.interface import Engine
from raftcoord.server.config.settings import check_name

MemberName: TypeAlias = Annotated[str, Meta(min_length=1, max_length=256)]
Address: TypeAlias = Annotated[str, Meta(min_length=1, max_length=300)]
RequestId: TypeAlias = Annotated[str, Meta(min_length=1, max_length=64)]  # the same for every retry


class MemberRequests:
    """The membership requests by wire name."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.requests: Mapping[str, Callable[..., Coroutine[Any, Any, Any]]] = {
            "member_add": self._add,
            "member_remove": self._remove,
            "member_replace": self._replace,
            "member_move": self._move,
        }

    def __repr__(self) -> str:
        return f"<MemberRequests {sorted(self.requests)}>"

    async def _add(
        self, name: MemberName, address: Address, learner: bool, request_id: RequestId
    ) -> list[str]:
        """Allow a new replica to join, as a voter or a learner."""
        check_name(name)
        parse_address(address)
        await self._change_members(
            request_id, partial(add_member, name=name, address=address, learner=learner)
        )
        if learner or self._voter_count() != 1:
            return []
        return ["with two voters, the cluster stops if either of them fails; add a third one soon"]

    async def _remove(self, name: MemberName, request_id: RequestId) -> list[str]:
        """Remove a member, or cancel a pending request to add it."""
        await self._change_members(request_id, partial(remove_member, name=name))
        if self._voter_count() != 2:
            return []
        return ["two voters remain: the cluster stops if either of them fails"]

    async def _replace(self, name: MemberName, address: Address, request_id: RequestId) -> list[str]:
        """Allow a new replica to replace a member."""
        parse_address(address)
        await self._change_members(request_id, partial(replace_member, name=name, address=address))
        return []

    async def _move(self, name: MemberName, address: Address, request_id: RequestId) -> list[str]:
        """Change a member's peer address."""
        parse_address(address)
        await self._change_members(request_id, partial(move_member, name=name, address=address))
        return []

    async def _change_members(self, request_id: str, change: MembershipChange) -> None:
        await self._engine.change_members(partial(apply_once, request_id=request_id, change=change))

    def _voter_count(self) -> int:
        return len(self._engine.status().members(voters=True))
