"""`Semaphore.configure`, from the handle to a real state machine."""

import pytest

from raftcoord import InconsistentMaxLeases, LimitReached, SemaphoreClosed, aio
from raftcoord.protocol.operation import HOLDERS_MAX
from simulator.checks.probe import size_of_store
from tests.support.fake_replica import Peer, unconnected
from tests.support.machine_replica import harness_at, serve


async def capacity(semaphore):
    """Return how many leases the handle can acquire now."""
    count = sum([await semaphore.acquire(0) for _ in range(8)])
    for _ in range(count):
        await semaphore.release()
    return count


@unconnected()
async def test_following_the_advice_keeps_old_and_new_code_working(peer: Peer, client):
    harness = serve(peer, harness_at())
    old, new = aio.Semaphore("s", 3, client), aio.Semaphore("s", 5, client)
    assert await capacity(old) == 3
    with pytest.raises(InconsistentMaxLeases, match="configure") as caught:
        await new.acquire()
    assert "close" not in str(caught.value)
    for limit in (5, 5, 2, 3):
        await new.configure(max_leases=limit)
        assert [await capacity(old), await capacity(new)] == [limit, limit]
    assert (old.max_leases, new.max_leases) == (3, 5)
    assert harness.machine.store_bytes == size_of_store(harness.machine)


@pytest.mark.parametrize("options", [{}, {"name": "s", "unused_ttl": "1s"}], ids=["unnamed", "ttl"])
@pytest.mark.parametrize("exists", [False, True])
@unconnected()
async def test_limit_outlasts_idleness_snapshots_and_a_restore(peer: Peer, client, options, exists):
    harness, semaphore = serve(peer, harness_at()), aio.Semaphore(3, client=client, **options)
    if exists:
        await semaphore.acquire()
        if options:
            await semaphore.release()  # starts the idle timer
    await semaphore.configure(max_leases=5)
    harness.let_pass(5000)
    harness.restore()
    harness.machine.reset_for_restore(10**6)
    serve(peer, harness)
    for _ in range(2):
        assert await capacity(semaphore) == 5
        harness.restore()
        harness.let_pass(5000)


@pytest.mark.parametrize(
    ("limit", "error"),
    [
        *((limit, ValueError) for limit in (0, -1, HOLDERS_MAX + 1)),
        *((limit, TypeError) for limit in ("5", 5.0, True, None)),
    ],
)
@unconnected()
async def test_refused_call_changes_nothing(peer: Peer, client, limit, error):
    serve(peer, harness_at())
    semaphore = aio.Semaphore("s", 3, client)
    await semaphore.acquire()
    with pytest.raises(error):
        await semaphore.configure(max_leases=limit)
    with pytest.raises(InconsistentMaxLeases, match="of 3, not 5"):
        await aio.Semaphore("s", 5, client).acquire()


@unconnected()
async def test_closed_handle_does_not_create_the_semaphore_again(peer: Peer, client):
    serve(peer, harness_at())
    semaphore = aio.Semaphore("s", 3, client)
    await semaphore.delete()
    with pytest.raises(SemaphoreClosed):
        await semaphore.configure(max_leases=5)
    assert await semaphore.status() is None


@unconnected()
async def test_object_limit_refuses_only_a_new_semaphore(peer: Peer, client, monkeypatch):
    monkeypatch.setattr("raftcoord.machine.object_kind.OBJECTS_PER_KIND_MAX", 1)
    serve(peer, harness_at())
    for limit in (2, 3):
        await aio.Semaphore("s", 1, client).configure(max_leases=limit)
    with pytest.raises(LimitReached):
        await aio.Semaphore("t", 1, client).configure(max_leases=2)
