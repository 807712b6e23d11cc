"""A service address or an election value is deleted even if the first attempt fails."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest

import raftcoord
from raftcoord import aio
from raftcoord.objects.store.operations import Commit
from raftcoord.objects.variable.operations import Delete, Set
from raftcoord.protocol.errors import Code
from tests.support.autojump_loop import let_pass
from tests.support.fake_replica import Peer, answer, connected, lose_session, ok, scripted, welcome

LONG_SESSION = {"hello": lambda number, options: welcome(ttl_ms=600_000), "session_ttl": 600}


@contextlib.asynccontextmanager
async def outage(peer: Peer) -> AsyncIterator[None]:
    await peer.__aexit__(None, None, None)
    await let_pass(2)
    yield
    await peer.__aenter__()


def reject_deletes(peer: Peer, code: Code) -> None:
    peer.answers = scripted({Delete: lambda request: answer(request, code, "not now")})


@pytest.mark.parametrize("is_cancelled", [False, True])
@connected(**LONG_SESSION)
async def test_service_leave_is_retried_after_a_long_outage(
    peer: Peer, client: aio.Client, is_cancelled: bool
) -> None:
    service = await aio.Service("web", client).register("host:1")
    async with outage(peer):
        with pytest.raises(TimeoutError):
            await (asyncio.wait_for(service.leave(), 1) if is_cancelled else service.leave(1))
        await let_pass(70)  # longer than the client's timeout
    await let_pass(10)
    [registered] = peer.asked(Set)
    assert peer.asked(Delete) == [Delete(registered.name)]
    assert client.core.background.is_at_rest


@connected(**LONG_SESSION)
async def test_repeated_service_leave_returns_only_once_the_address_is_gone(
    peer: Peer, client: aio.Client
) -> None:
    service = await aio.Service("web", client).register("host:1")
    async with outage(peer):
        for _ in range(2):
            with pytest.raises(raftcoord.NoAnswer):
                await service.leave(1)
    await service.leave()
    assert peer.asked(Delete)
    await let_pass(10)
    assert len(peer.asked(Delete)) == 2  # the last call, and a single background retry
    async with outage(peer):
        await service.leave(1)  # nothing is left to confirm


@connected(**LONG_SESSION)
async def test_retried_service_leave_spares_the_next_registration(peer: Peer, client: aio.Client) -> None:
    service = await aio.Service("web", client).register("host:1")
    async with outage(peer):
        with pytest.raises(TimeoutError):
            await service.leave(1)
    await service.register("host:2")
    await let_pass(10)
    first, second = (Delete(registered.name) for registered in peer.asked(Set))
    assert peer.asked(Delete) == [first]
    await service.leave()
    assert peer.asked(Delete) == [first, second]


@pytest.mark.parametrize("end", ["session lost", "client closed", "access denied"])
@connected()
async def test_service_leave_is_not_retried_indefinitely(peer: Peer, client: aio.Client, end: str) -> None:
    service, background = await aio.Service("web", client).register("host:1"), client.core.background
    reject_deletes(peer, Code.LIMIT)
    with pytest.raises(raftcoord.LimitReached):
        await service.leave()
    await let_pass(10)
    assert not background.is_at_rest
    if end == "session lost":
        await lose_session(peer, client, session=99)
    elif end == "client closed":
        await client.close()
    else:
        reject_deletes(peer, Code.DENIED)
    await let_pass(10)
    assert background.is_at_rest
    peer.answers = scripted({})
    await service.leave()


@connected()
async def test_service_leave_with_invalid_timeout_changes_nothing(peer: Peer, client: aio.Client) -> None:
    service = await aio.Service("web", client).register("host:1")
    with pytest.raises(ValueError, match="timeout"):
        await service.leave("soon")
    await lose_session(peer, client, session=99)
    await let_pass(1)
    assert [type(operation) for operation in peer.asked(Set, Delete)] == [Set, Set]


@connected(answers=scripted({Commit: lambda request: ok(request, [17])}))
async def test_election_value_is_deleted_after_a_rejected_attempt(peer: Peer, client: aio.Client) -> None:
    async with aio.Election("n", "me", client):
        reject_deletes(peer, Code.LIMIT)
    await let_pass(10)
    peer.requests.clear()
    peer.answers = scripted({})
    await let_pass(10)
    assert [delete.revision for delete in peer.asked(Delete)] == [17]  # never the next leader's value


@connected(answers=scripted({Commit: lambda request: ok(request, [17])}))
async def test_delete_of_overwritten_election_value_is_not_retried(peer: Peer, client: aio.Client) -> None:
    async with aio.Election("n", "me", client):
        peer.answers = scripted({Delete: lambda request: answer(request, Code.CONFLICT, [b"\x01", 18])})
    await let_pass(10)
    assert len(peer.asked(Delete)) == 1


@connected(timeout="5s")
async def test_service_leave_stops_retrying_without_a_session(peer: Peer, client: aio.Client) -> None:
    service = await aio.Service("web", client).register("host:1")
    async with outage(peer):
        await let_pass(20)  # the session expires
        with pytest.raises(TimeoutError):
            await service.leave(1)
        await let_pass(10)
        assert client.core.background.is_at_rest
