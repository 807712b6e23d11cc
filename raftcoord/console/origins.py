"""Finds where named clients run, so that operator tools can show a host and process beside a name.

Invariants:
  1. A lookup never fails a command. Without a response, or below cluster version 11, the name stands alone.
  2. A default name contains the host and process already, and costs no request.
"""

import asyncio
import contextlib
from collections.abc import Iterable, Mapping, Sequence
from itertools import batched
from typing import Final

from raftcoord import ClientInfo, ObjectInfo, RaftcoordError, aio
from raftcoord.client.deadline import Deadline
from raftcoord.client.process import default_name
from raftcoord.client.reads.stale_reads import stale_read
from raftcoord.protocol.operation import BATCH_ITEMS_MAX
from raftcoord.protocol.sanitize import escape_controls
from raftcoord.protocol.sessions import Origin, SessionOrigins

_TIMEOUT_S: Final = 1.0


class LocatedClient(ClientInfo):
    """A client whose session has an origin. It equals the plain `ClientInfo`."""

    origin: Origin


def origin_of(client: ClientInfo) -> Origin | None:
    """Return the origin that `locate` has found for a client."""
    return client.origin if isinstance(client, LocatedClient) else None


def client_label(client: ClientInfo) -> str:
    """Format a client like a default name, such as `web@host1:4711`. Returns "" if nothing is known."""
    origin = origin_of(client)
    return escape_controls(client.name if origin is None else f"{client.name}@{origin.host}:{origin.pid}")


def process_of(client: ClientInfo) -> dict[str, str] | None:
    """Return a client's `host` and `pid` as text, from its origin or its default name."""
    if (origin := origin_of(client)) is not None:
        return {"host": escape_controls(origin.host), "pid": str(origin.pid)}
    default = default_name.PATTERN.fullmatch(escape_controls(client.name))
    return None if default is None else default.groupdict()


async def locate(client: aio.Client, clients: Iterable[ClientInfo]) -> Mapping[ClientInfo, ClientInfo]:
    """Map each of `clients` to itself, with its origin if the session has one."""
    located = {each: each for each in clients}
    named = [each for each in located if not default_name.PATTERN.fullmatch(each.name)]
    deadline = Deadline(_TIMEOUT_S, asyncio.get_running_loop().time, "the clients' hosts")
    with contextlib.suppress(RaftcoordError):
        for batch in batched(named, BATCH_ITEMS_MAX, strict=False):
            operation = SessionOrigins([each.session_id for each in batch])
            code, origins, _ = await stale_read(client, operation, deadline)
            for each, origin in () if code else zip(batch, origins, strict=True):
                if origin is not None:
                    located[each] = found = LocatedClient(*each)
                    found.origin = Origin(origin["host"], origin["pid"])
    return located


async def locate_users(client: aio.Client, objects: Sequence[ObjectInfo]) -> list[ObjectInfo]:
    """Return `objects` with the origins of their holders and waiters."""
    located = await locate(client, (each for info in objects for each in (*info.holders, *info.waiters)))
    return [
        info._replace(
            holders=tuple(located[each] for each in info.holders),
            waiters=tuple(located[each] for each in info.waiters),
        )
        if info.holders or info.waiters
        else info
        for info in objects
    ]
