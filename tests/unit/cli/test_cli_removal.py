"""`raftcoord rm` never takes an object from a live client, even if the listing is outdated."""

import pytest

from raftcoord.cli.removal import DELETABLE_KINDS, delete_all, is_in_use
from raftcoord.objects.barrier.operations import Arrive, Break, Reset
from raftcoord.objects.latch.operations import CountDown, Wait
from raftcoord.objects.semaphore.operations import Acquire, Release
from raftcoord.objects.variable.operations import Set, Watch
from raftcoord.protocol.values import pack_name
from tests.support.fake_replica import Peer, unconnected
from tests.support.machine_replica import harness_at, serve

KEY = pack_name("a/1")


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize(
    ("meanwhile", "kept"),
    [
        (Acquire(KEY, 2), ["semaphore"]),
        (Wait(KEY, 2), ["latch"]),
        (Set(KEY, b"\x02", ephemeral=True), ["variable"]),
        (Set(KEY, b"\x02"), []),
    ],
)
@unconnected()
async def test_rm_keeps_object_that_was_acquired_after_listing(peer: Peer, client, meanwhile, kept, force):
    other = serve(peer, harness_at()).open()
    other.send(Watch(KEY, other.send(Set(KEY, b"\x01"))[1]))
    other.send(Release(KEY, other.send(Acquire(KEY, 2))[1]))
    other.send(CountDown(KEY, 2, 1))
    infos = [info async for info in client.names("a/")]
    assert len(infos) == 3
    assert not any(map(is_in_use, infos))
    other.send(meanwhile)
    gone = await delete_all(infos, client, forced=DELETABLE_KINDS if force else ())
    left = [info async for info in client.names("a/")]
    assert [info.kind for info in left] == ([] if force else kept)
    assert gone.count(False) == len(left)
    assert all(map(is_in_use, left))


@pytest.mark.parametrize(
    ("meanwhile", "waiting"), [([], 0), ([Reset(KEY)], 0), ([Reset(KEY), Arrive(KEY, 2)], 1)]
)
@unconnected()
async def test_rm_keeps_barrier_whose_round_started_after_listing(peer: Peer, client, meanwhile, waiting):
    other = serve(peer, harness_at()).open()
    other.send(Break(KEY))
    infos = [info async for info in client.names("a/")]
    assert [is_in_use(info) for info in infos] == [False]
    for operation in meanwhile:
        other.send(operation)
    assert await delete_all(infos, client, forced=()) == [not waiting]
    assert [info.waiting async for info in client.names("a/")] == [1] * waiting
