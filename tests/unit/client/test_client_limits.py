"""Rate limit clients."""

import asyncio

import pytest

from raftcoord import aio
from raftcoord.objects.limit.operations import BucketOptions, GiveBack, GiveBackMapped, Take
from raftcoord.protocol.errors import CallTimeout, Code
from raftcoord.protocol.operation import TTL_MS_MAX
from raftcoord.protocol.sessions import Cancel
from tests.support.fake_replica import (
    Peer,
    answer,
    connected,
    elapsed,
    lose_session,
    ok,
    scripted,
    waiting,
)


@connected(answers=waiting)
async def test_rate_limit_wait_continues_in_next_session(peer: Peer, client: aio.Client) -> None:
    call = await peer.begun(aio.RateLimit("api", 5, client=client).acquire(timeout=60))
    await asyncio.sleep(5)
    await lose_session(peer, client, session=8)
    await peer.until(lambda peer: len(peer.of(Take)) == 2)
    peer.send(*ok(peer.of(Take)[-1], 1))
    assert await call is True


@connected(answers=waiting)
async def test_cancelled_rate_limit_acquire_returns_late_permit(peer: Peer, client: aio.Client) -> None:
    call = await peer.begun(aio.RateLimit("api", client=client).acquire())
    call.cancel()
    await peer.until(lambda peer: bool(peer.of(Cancel)))
    [request] = peer.of(Take)
    peer.send(*ok(peer.of(Cancel)[0], [0, 77]))  # the permit was granted just before the cancellation
    await peer.until(lambda peer: bool(peer.of(GiveBack)))
    assert peer.asked(GiveBack) == [GiveBackMapped(request.operation.name, 1, 77, BucketOptions(1000))]


@connected(
    answers=scripted({Take: lambda request: answer(request, Code.HELD, 5000)}),
)
async def test_rate_limit_fails_fast_if_permit_would_come_after_timeout(
    peer: Peer, client: aio.Client
) -> None:
    limit, seconds = aio.RateLimit("api", client=client), elapsed()
    assert await limit.acquire(timeout=0) is await limit.acquire(timeout="1s") is False
    assert seconds() < 0.1
    assert [(one.wait, one.wait_ms_max) for one in peer.asked(Take)] == [(False, 0), (True, 1000)]


@connected(answers=scripted({Take: lambda request: ok(request, 1)}))
async def test_rate_limit_accepts_huge_timeout(peer: Peer, client: aio.Client) -> None:
    assert await aio.RateLimit("api", client=client).acquire(timeout=1e308)
    assert [one.wait_ms_max for one in peer.asked(Take)] == [TTL_MS_MAX]


@connected(answers=scripted({Take: lambda request: ok(request, 1)}))
async def test_rate_limit_block_consumes_one_permit_even_on_exception(peer: Peer, client: aio.Client) -> None:
    limit = aio.RateLimit("api", 5, client=client)
    with pytest.raises(KeyError):
        async with limit as entered:
            raise KeyError
    assert entered is limit
    assert [(one.cost, one.wait) for one in peer.asked(Take)] == [(1, True)]
    assert not peer.of(GiveBack)


@connected(
    answers=scripted({Take: lambda request: answer(request, Code.HELD, TTL_MS_MAX + 1)}),
)
async def test_rate_limit_block_is_not_entered_without_permit(client: aio.Client) -> None:
    with pytest.raises(CallTimeout, match="too many permits"):
        async with aio.RateLimit("api", client=client):
            pytest.fail("entered")


@connected(answers=scripted({Take: lambda request: ok(request, 1)}))
async def test_rate_limit_burst_sets_bucket_size_without_raising_rate(peer: Peer, client: aio.Client) -> None:
    for limit, burst in ((10, None), (10, 1), (10, 50), (3, 1)):
        await aio.RateLimit("api", limit, "2s", client, burst=burst).acquire(burst or 1)
    buckets = [(one.limit, one.per_ms) for one in peer.asked(Take)]
    assert buckets == [(10, 2000), (1, 200), (50, 10_000), (1, 667)]
    with pytest.raises(ValueError, match="cost must be between 1 and 2, not 3"):
        await aio.RateLimit("api", 10, client=client, burst=2).acquire(3)


@connected()
async def test_rate_limit_rejects_burst_out_of_range_for_rate(client: aio.Client) -> None:
    with pytest.raises(ValueError, match="burst must be between 1 and"):
        aio.RateLimit("api", 10, client=client, burst=0)
    with pytest.raises(ValueError, match="burst must be at least 5, "):
        aio.RateLimit("api", 5000, client=client, burst=4)
    with pytest.raises(ValueError, match="burst must be at most"):
        aio.RateLimit("api", 1, "1h", client, burst=10**9)


@connected()
async def test_rate_limit_pickles_burst_only_if_given(client: aio.Client) -> None:
    for given in ({}, {"burst": 2}):
        _, (_, options, *_) = aio.RateLimit("api", 10, "1m", client, **given).__reduce__()
        assert options == {"name": "api", "limit": 10, "per": "1m", **given}
