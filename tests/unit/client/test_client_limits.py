"""Rate limit clients against current and older cluster versions."""

from __future__ import annotations

import asyncio

import pytest
from fake_replica import (
    Answers,
    Peer,
    Request,
    answer,
    connected,
    elapsed,
    lose_session,
    ok,
    scripted,
    waiting,
    welcome,
)

from raftcoord import aio
from raftcoord.objects.limit.operations import GiveBack, Take, Until
from raftcoord.objects.variable.operations import Reserve
from raftcoord.protocol.errors import Code, UnsupportedVersion, WrongType
from raftcoord.protocol.operation import TTL_MS_MAX
from raftcoord.protocol.sessions import Cancel


def _reserved(request: Request) -> Answers:
    return ok(request, [3000, 1])


@connected(hello=lambda *_: welcome(version=3), answers=waiting)
async def test_a_call_goes_on_waiting_in_the_next_session(peer: Peer, client: aio.Client) -> None:
    call = await peer.begun(aio.RateLimit("api", 5, client=client).acquire(timeout=60))
    await asyncio.sleep(5)
    await lose_session(peer, client, session=8, version=3)
    await peer.until(lambda peer: len(peer.of(Take)) == 2)
    peer.send(*ok(peer.of(Take)[-1], 1))
    assert await call is True


@connected(hello=lambda *_: welcome(version=3), answers=waiting)
async def test_a_call_that_gives_up_is_cancelled_and_takes_nothing(peer: Peer, client: aio.Client) -> None:
    call = await peer.begun(aio.RateLimit("api", client=client).acquire())
    call.cancel()
    await peer.until(lambda peer: bool(peer.of(Cancel)))
    [request] = peer.of(Take)
    peer.send(*ok(peer.of(Cancel)[0], [0, 77]))  # the permit was granted just before the cancellation
    await peer.until(lambda peer: bool(peer.of(GiveBack)))
    assert peer.asked(GiveBack) == [GiveBack(request.operation.name, 1, 77)]


@connected(
    hello=lambda *_: welcome(version=3),
    answers=scripted({Take: lambda request: answer(request, Code.HELD, 5000)}),
)
async def test_a_turn_that_would_come_too_late_is_not_waited_for(peer: Peer, client: aio.Client) -> None:
    limit, seconds = aio.RateLimit("api", client=client), elapsed()
    assert await limit.acquire(timeout=0) is await limit.acquire(timeout="1s") is False
    assert seconds() < 0.1
    assert [(one.wait, one.wait_ms_max) for one in peer.asked(Take)] == [(False, 0), (True, 1000)]


@connected(hello=lambda *_: welcome(version=2), answers=scripted({Reserve: _reserved}))
async def test_in_an_older_cluster_clients_reserve_their_turns(peer: Peer, client: aio.Client) -> None:
    limit, seconds = aio.RateLimit("api", 2, client=client), elapsed()
    assert await limit.acquire()
    assert seconds() == pytest.approx(3, abs=0.1)
    assert await limit.retry_after() == 2.5
    assert [(one.cost, one.wait_ms_max) for one in peer.asked(Reserve)] == [(1, TTL_MS_MAX), (0, TTL_MS_MAX)]
    assert not peer.of(Take, Until)


@connected(
    hello=lambda *_: welcome(version=2),
    answers=scripted({Reserve: lambda request: answer(request, Code.WRONG_TYPE)}),
)
async def test_there_a_variable_in_other_use_is_left_alone(peer: Peer, client: aio.Client) -> None:
    with pytest.raises(WrongType, match="rate limit 'api' conflicts with a variable of the same name"):
        await aio.RateLimit("api", client=client).acquire()


@connected(
    hello=lambda *_: welcome(version=1),
    answers=scripted({Reserve: lambda request: answer(request, Code.UPGRADE_NEEDED)}),
)
async def test_the_first_release_has_no_limits(peer: Peer, client: aio.Client) -> None:
    with pytest.raises(UnsupportedVersion):
        await asyncio.wait_for(aio.RateLimit("api", client=client).acquire(), 5)
