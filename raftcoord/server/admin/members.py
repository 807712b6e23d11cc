"""What operators can ask the leader about the members of the cluster. See `dispatch.py`.

Each request returns when the change, or the order for it, is committed. It returns warnings. Its last
argument is the same when it is repeated, so that it is carried out once.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Annotated, Any, TypeAlias

from msgspec import Meta

from raftcoord.members.membership import Change, expecting, moving, once, removing, replacing
from raftcoord.protocol.addresses import parse_address
from raftcoord.raft.interface import Engine
from raftcoord.server.config.settings import check_name

KnownName: TypeAlias = Annotated[str, Meta(min_length=1, max_length=256)]
Address: TypeAlias = Annotated[str, Meta(min_length=1, max_length=300)]
Order: TypeAlias = Annotated[str, Meta(min_length=1, max_length=64)]  # the same when a request is repeated


class MemberRequests:
    """The requests about members, by their names on the wire."""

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

    async def _add(self, name: KnownName, address: Address, learner: bool, order: Order) -> list[str]:
        """Let a new replica join."""
        check_name(name)
        parse_address(address)
        await self._change(order, partial(expecting, name=name, address=address, learner=learner))
        if learner or self._voters() != 1:
            return []
        return ["with two voters, the cluster stops if either of them fails; add a third one soon"]

    async def _remove(self, name: KnownName, order: Order) -> list[str]:
        """Remove a member, or withdraw the order that it may join."""
        await self._change(order, partial(removing, name=name))
        if self._voters() != 2:
            return []
        return ["two voters remain: the cluster stops if either of them fails"]

    async def _replace(self, name: KnownName, address: Address, order: Order) -> list[str]:
        """Let a new replica take the place of a member."""
        parse_address(address)
        await self._change(order, partial(replacing, name=name, address=address))
        return []

    async def _move(self, name: KnownName, address: Address, order: Order) -> list[str]:
        """Note the new address of a member."""
        parse_address(address)
        await self._change(order, partial(moving, name=name, address=address))
        return []

    async def _change(self, order: str, change: Change) -> None:
        await self._engine.change_members(partial(once, order=order, change=change))

    def _voters(self) -> int:
        return len(self._engine.status().members(voters=True))
