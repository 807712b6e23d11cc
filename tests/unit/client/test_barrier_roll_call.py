"""Only live parties pass a barrier, and a party that gives up during a roll call tells the others."""

import asyncio
import os

import pytest

from raftcoord import BarrierBroken, aio
from raftcoord.objects.barrier import state
from raftcoord.objects.barrier.operations import Arrive, Leave
from raftcoord.protocol.errors import Code
from raftcoord.protocol.values import pack_name
from tests.support.autojump_loop import let_pass
from tests.support.fake_replica import answer, connected, nothing, scripted, waiting
from tests.support.machine_harness import Harness, upgraded
from tests.support.server_harness import RawClient, client_at_version


async def arrive_and_die(server, parties=2):
    """Arrive in a session whose client never sends anything again."""
    client = await RawClient.with_session(server, nonce=os.urandom(16))
    assert (await client.ask([1, 0, Arrive(pack_name("b"), parties)]))[1] == Code.WAITING


@pytest.mark.parametrize("deaths", [1, 2])
async def test_restarted_party_waits_at_the_barrier_for_the_real_other_party(tmp_path, deaths):
    async with client_at_version(tmp_path, 10) as (server, client):
        for _ in range(deaths):
            await arrive_and_die(server)
        restarted = asyncio.ensure_future(aio.Barrier("b", 2, client).wait())
        await let_pass(0.5)
        assert not restarted.done()
        async with aio.Client(server.config.listen, set_as_default=False) as other:
            assert await asyncio.gather(restarted, aio.Barrier("b", 2, other).wait()) == [0, 1]


async def test_restarted_party_breaks_the_barrier_at_its_timeout(tmp_path):
    async with client_at_version(tmp_path, 10) as (server, client):
        await arrive_and_die(server)
        with pytest.raises(BarrierBroken):
            await aio.Barrier("b", 2, client).wait("500ms")


async def test_barrier_calls_no_roll_before_cluster_version_10(tmp_path):
    async with client_at_version(tmp_path, 9) as (server, client):
        await arrive_and_die(server)
        assert await aio.Barrier("b", 2, client).wait() == 1


@pytest.mark.parametrize("iterations", range(8))
@connected(answers=scripted({Arrive: waiting, Leave: nothing}))
async def test_barrier_party_that_is_cancelled_during_a_roll_call_leaves(peer, client, iterations):
    call = await peer.begun(aio.Barrier("b", 2, client).wait())
    peer.send(*answer(peer.of(Arrive)[0], Code.READ_AGAIN))
    for _ in range(iterations):  # before the response, between it and the resend, and after the resend
        await asyncio.sleep(0)
    call.cancel()
    await peer.until(lambda peer: bool(peer.of(Leave)))
    assert peer.asked(Leave) == [Leave(pack_name("b"), peer.of(Arrive)[-1].sequence)]


def test_barrier_roll_is_bounded_but_always_takes_answers(monkeypatch):
    monkeypatch.setattr(state, "ROLL_LENGTH_MAX", 3)
    harness = upgraded(Harness(), 10)
    parties = [harness.open() for _ in range(4)]
    codes = [party.send(Arrive(b"b", 2))[0] for party in parties]
    assert codes == [Code.WAITING] * 3 + [Code.LIMIT]
    assert parties[0].send(Arrive(b"b", 2)) == (Code.OK, 0)
