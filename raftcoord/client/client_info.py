"""The names of the clients behind the numbers of sessions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from raftcoord.client.client import Client
from raftcoord.client.deadline import Deadline
from raftcoord.protocol.errors import exception_for
from raftcoord.protocol.operation import BATCH_ITEMS_MAX
from raftcoord.protocol.public import public
from raftcoord.protocol.sessions import ClientNames


@public("raftcoord")
class ClientInfo(NamedTuple):
    """A client as others see it; its name is "" if its session has just ended."""

    session_id: int
    name: str


async def client_infos(client: Client, sessions: Sequence[int], deadline: Deadline) -> list[ClientInfo]:
    """Return the client of each of these sessions. Raises CallTimeout."""
    infos: list[ClientInfo] = []
    for start in range(0, len(sessions), BATCH_ITEMS_MAX):
        batch = list(sessions[start : start + BATCH_ITEMS_MAX])
        code, names = await client.request(ClientNames(batch), deadline.left_s() or None)
        if code:
            raise exception_for(
                code,
                f"the names of the clients are not available: {names or 'the replicas refused the call'}",
            )
        infos += map(ClientInfo, batch, names)
    return infos
