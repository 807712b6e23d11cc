"""Each period of a rate limit has its own bucket, from cluster version 10."""

import pytest

from raftcoord import Conflict, aio
from raftcoord.objects.limit.operations import Take, TakeMapped, Until, UntilMapped
from raftcoord.protocol.errors import Code
from raftcoord.protocol.values import pack_name
from tests.support.autojump_loop import let_pass
from tests.support.fake_replica import answer, connected, ok, scripted
from tests.support.server_harness import client_at_version


@pytest.mark.parametrize(("version", "expected"), [(10, 5), (9, 40)])
async def test_rate_limits_with_one_name_and_two_periods(tmp_path, version, expected):
    async with client_at_version(tmp_path, version) as (_, client):
        hourly, fast = aio.RateLimit("anna", 5, "1h", client), aio.RateLimit("anna", 100, "1s", client)
        allowed = 0
        for _ in range(40):
            allowed += await hourly.acquire(timeout=0) and await fast.acquire(timeout=0)
            await let_pass(0.1)
        assert allowed == expected
        assert (await hourly.retry_after() > 600, await fast.retry_after()) == (version == 10, 0)


@pytest.mark.parametrize("burst", [None, 4])
async def test_rate_limit_shares_its_bucket_with_calls_that_name_no_period(tmp_path, burst):
    async with client_at_version(tmp_path, 10) as (_, client):
        assert await aio.RateLimit("api", 1, "1m", client).acquire()
        size = burst or 2
        limit = aio.RateLimit("api", 2, "1h", client, burst=burst)
        older = Take(pack_name("api"), size, size * 1_800_000, 1, 0, wait=False)
        assert await limit.acquire(size - 1)
        assert [(await client.request(older, None))[0] for _ in range(2)] == [Code.OK, Code.HELD]
        assert not await limit.acquire(timeout=0)


async def test_rate_limit_with_a_computed_period_raises_instead_of_allowing_every_call(tmp_path):
    async with client_at_version(tmp_path, 10) as (_, client):
        *limits, ninth = (aio.RateLimit("host", 1, 600 + jitter, client) for jitter in range(9))
        assert [await limit.acquire(timeout=0) for limit in limits] == [True] * 8
        for call in ninth.acquire, ninth.retry_after:
            with pytest.raises(Conflict, match="in use with 8 other periods: vary `limit`"):
                await call()


@connected()
async def test_rate_limit_drops_its_period_if_the_leader_refuses_it(peer, client):
    def respond(request):
        return (
            answer(request, Code.UPGRADE_NEEDED)
            if hasattr(request.operation, "options")
            else ok(request, 1000)
        )

    peer.answers = scripted(dict.fromkeys((Take, Until), respond))
    limit = aio.RateLimit("api", client=client)
    assert (await limit.acquire(), await limit.retry_after()) == (True, 1)
    assert list(map(type, peer.asked())) == [TakeMapped, Take, UntilMapped, Until]
