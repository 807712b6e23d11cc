"""The retry of a large write gets its stored result, and stays out of the log."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code
from raftcoord.protocol.sessions import InSession
from raftcoord.protocol.values import pack_value
from raftcoord.server.api.retries import REPLICATED_BYTES_MAX
from raftcoord.server.replica import ReplicaServer
from tests.support.server_harness import NAME, VALUE, RawClient, serving

NONCE = b"1" * 16
LARGE = variable.Set(NAME, pack_value(bytes(REPLICATED_BYTES_MAX)))


async def sender(server: ReplicaServer, is_relayed: bool) -> Any:
    """Return a function that sends a request in one session, and returns its code and payload."""
    owner = await RawClient.with_session(server, nonce=NONCE)
    gateway = await RawClient.with_session(server)

    async def send(*request: Any) -> list[Any]:
        if not is_relayed:
            return (await owner.ask(request))[1:]
        outer = InSession(owner.session, NONCE, msgspec.msgpack.encode(request))
        return (await gateway.ask([1, 0, outer]))[2][:2]

    return send


def counts(server: ReplicaServer) -> tuple[int, float]:
    status = server._engine.status()
    return status.last_index, status.counters["read_rounds"]


@pytest.mark.parametrize("is_relayed", [False, True])
async def test_large_retry_takes_a_read_barrier_instead_of_the_log(tmp_path: Path, is_relayed: bool) -> None:
    async with serving(tmp_path) as server:
        send = await sender(server, is_relayed)
        entries, rounds = counts(server)
        first = await send(1, 0, LARGE)
        assert (first[0], counts(server)) == (Code.OK, (entries + 1, rounds))
        assert await send(1, 0, LARGE) == first
        assert counts(server) == (entries + 1, rounds + 1)
        second = await send(2, 1, LARGE)
        assert (second[0], counts(server)[0]) == (Code.OK, entries + 2)
        assert second != first
        assert (await send(1, 0, LARGE))[0] == Code.STALE
        assert counts(server)[0] == entries + 2


@pytest.mark.parametrize("is_relayed", [False, True])
async def test_small_retry_goes_through_the_log(tmp_path: Path, is_relayed: bool) -> None:
    async with serving(tmp_path) as server:
        send = await sender(server, is_relayed)
        first = await send(1, 0, variable.Set(NAME, VALUE))
        entries, rounds = counts(server)
        assert await send(1, 0, variable.Set(NAME, VALUE)) == first
        assert counts(server) == (entries + 1, rounds)
