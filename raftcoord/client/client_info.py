"""Resolves session ids to client names."""

from collections.abc import Sequence
from typing import NamedTuple

from raftcoord.client.client import AsyncClientBase
from raftcoord.client.deadline import Deadline
from raftcoord.protocol.errors import exception_for
from raftcoord.protocol.operation import BATCH_ITEMS_MAX
from raftcoord.protocol.public import public
from raftcoord.protocol.sessions import ClientNames


@public("raftcoord")
class ClientInfo(NamedTuple):
    """A client's session id and name. The name is "" if the session has just ended."""

    session_id: int
    name: str


async def client_infos(
    client: AsyncClientBase, sessions: Sequence[int], deadline: Deadline
) -> list[ClientInfo]:
    """Look up the client name for each session id. Raises CallTimeout."""
    infos: list[ClientInfo] = []
    for start in range(0, len(sessions), BATCH_ITEMS_MAX):
        batch = list(sessions[start : start + BATCH_ITEMS_MAX])
        code, names = await client.request(ClientNames(batch), deadline.left_s() or None)
        if code:
            raise exception_for(
                code,
                f"cannot look up client names: {names or 'the cluster rejected the request'}",
            )
        infos += map(ClientInfo, batch, names)
    return infos
