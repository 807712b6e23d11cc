"""Behavior specific to each lease-holding handle: guards, reentrancy, limits, names, readers, claims."""

import asyncio
import contextvars
import gc
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from typing import Any

import pytest

from raftcoord import aio
from raftcoord.client.process import forking
from raftcoord.objects.lock import operations as locks
from raftcoord.objects.queue import operations as queues
from raftcoord.objects.semaphore import operations as semaphores
from raftcoord.objects.semaphore.handle import SemaphoreClosed
from raftcoord.protocol import sessions
from raftcoord.protocol.errors import CallTimeout, Code, LockLost, NotHolder, QueueClosed, RaftcoordError
from raftcoord.protocol.values import pack_name
from tests.support.fake_replica import Peer, answer, connected, lose_session, ok, scripted

Block = Callable[[aio.Client], AbstractAsyncContextManager[Any]]

BLOCKS: dict[str, Block] = {
    "lock": lambda client: aio.Lock("n", client),
    "guarded lock": lambda client: aio.Lock("n", client).guard(),
    "rlock": lambda client: aio.RLock("n", client),
    "guarded rlock": lambda client: aio.RLock("n", client).guard(),
    "multilock": lambda client: aio.MultiLock(["n", "m"], client),
    "guarded multilock": lambda client: aio.MultiLock(["n", "m"], client).guard(),
    "semaphore": lambda client: aio.Semaphore(1, "n", client),
    "guarded semaphore": lambda client: aio.Semaphore(1, "n", client).guard(),
    "reader": lambda client: aio.RWLock("n", client).read(),
    "guarded reader": lambda client: aio.RWLock("n", client).guard_read(),
    "writer": lambda client: aio.RWLock("n", client).write(),
    "guarded writer": lambda client: aio.RWLock("n", client).guard_write(),
    "claim": lambda client: aio.Queue("n", client=client).claim(),
    "guarded claim": lambda client: aio.Queue("n", client=client).claim().guard(),
}
GIVEN_BACK = (locks.Release, semaphores.Release, queues.Ack, queues.Nack)


# Guards.


@pytest.mark.parametrize("name", [name for name in BLOCKS if name.startswith("guarded")])
@connected()
async def test_lock_guard_cancels_task_when_lock_is_lost(peer: Peer, client: aio.Client, name: str) -> None:
    async def work() -> None:
        async with BLOCKS[name](client):
            entered.set()
            await asyncio.sleep(60)
            pytest.fail("the end of the block was reached")

    entered = asyncio.Event()
    task = asyncio.ensure_future(work())
    await entered.wait()
    await lose_session(peer, client, session=8)
    with pytest.raises(LockLost) as failure:
        await task
    assert isinstance(failure.value.__cause__, asyncio.CancelledError)
    assert not task.cancelling()


@connected()
async def test_lock_guard_releases_on_normal_exit_and_cancels_nothing_later(
    peer: Peer, client: aio.Client
) -> None:
    lock = aio.Lock("n", client)
    async with lock.guard("5s") as same:
        assert same is lock
        assert lock.fence == 101
    assert peer.of(locks.Release)
    with pytest.raises(ZeroDivisionError):
        async with lock.guard():
            raise ZeroDivisionError
    assert len(peer.of(locks.Release)) == 2
    await lose_session(peer, client, session=8)
    await asyncio.sleep(0)
    task = asyncio.current_task()
    assert task is not None
    assert not task.cancelling()
    guard = lock.guard()
    async with guard:
        with pytest.raises(RuntimeError, match="guard was already used"):
            async with guard:
                pass


@connected()
async def test_rwlock_and_claim_guards_release_like_plain_blocks(peer: Peer, client: aio.Client) -> None:
    rwlock, queue = aio.RWLock("n", client), aio.Queue("n", client=client)
    async with rwlock.guard_read(), rwlock.guard_write():
        assert rwlock.fence == 102
    assert peer.asked(locks.Acquire) == [locks.Acquire([b"\xa1n"], shared=s) for s in (True, False)]
    assert peer.asked(locks.Release) == [locks.Release(102), locks.Release(101)]
    async with queue.claim().guard() as claim:
        await claim.nack()
        await lose_session(peer, client, session=8)
        await asyncio.sleep(0)  # nothing is held, so no task is cancelled
    assert list(map(type, peer.asked(queues.Ack, queues.Nack))) == [queues.Nack]


@connected()
async def test_lock_guard_does_not_cancel_task_closing_its_own_client(client: aio.Client) -> None:
    entered = asyncio.Event()

    async def work() -> None:
        async with aio.Lock("other", client).guard():
            entered.set()
            await asyncio.sleep(60)

    other = asyncio.ensure_future(work())
    await entered.wait()
    closed: list[bool] = []

    async def close() -> None:
        async with aio.Lock("n", client).guard():
            await client.close()
            await asyncio.sleep(0)
            closed.append(True)

    with pytest.raises(LockLost):
        await close()
    assert closed
    task = asyncio.current_task()
    assert task is not None
    assert not task.cancelling()
    with pytest.raises(LockLost):
        await other


@connected(answers=scripted({locks.Acquire: lambda r: answer(r, Code.HELD)}))
async def test_lock_guard_raises_call_timeout_if_not_acquired(client: aio.Client) -> None:
    with pytest.raises(CallTimeout, match=r"was not acquired \(timeout=0\)"):
        async with aio.Lock("n", client).guard(0):
            raise AssertionError


@connected()
async def test_lock_guard_does_not_turn_external_cancellation_into_lock_lost(
    peer: Peer, client: aio.Client
) -> None:
    async def work() -> None:
        async with aio.Lock("n", client).guard():
            entered.set()
            await asyncio.sleep(60)

    for also_lost in (False, True):
        entered = asyncio.Event()
        task = asyncio.ensure_future(work())
        await entered.wait()
        if also_lost:
            client.core.on_session_lost(client.core.session, "test")
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        if not also_lost:
            assert peer.of(locks.Release)


# RLock.


@connected()
async def test_nested_rlock_acquires_send_one_acquire_and_one_release(peer: Peer, client: aio.Client) -> None:
    lock = aio.RLock("r", client)
    async with lock:
        async with lock:
            assert await lock.acquire(blocking=False)
            assert lock.fence == 101
            await lock.release()
        assert not peer.of(locks.Release)
    assert peer.asked() == [locks.Acquire([b"\xa1r"]), locks.Release(101)]
    with pytest.raises(NotHolder):
        await lock.release()
    with pytest.raises(NotHolder):
        _ = lock.fence


@connected()
async def test_rlock_is_reentrant_only_for_owning_task(peer: Peer, client: aio.Client) -> None:
    lock = aio.RLock("r", client)
    await lock.acquire()

    async def other() -> None:
        with pytest.raises(NotHolder, match="this task"):
            await lock.release()
        with pytest.raises(NotHolder):
            _ = lock.fence
        assert not await lock.acquire(blocking=False), "the request should go to the store"

    peer.answers = scripted({locks.Acquire: lambda r: answer(r, Code.HELD)})
    await asyncio.ensure_future(other())
    assert lock.fence == 101
    await lock.release()
    assert len(peer.of(locks.Release)) == 1


@pytest.mark.parametrize("kind", [aio.Lock, aio.RLock])
@connected()
async def test_abandoned_async_generator_releases_its_lock(
    peer: Peer, client: aio.Client, kind: type[aio.Lock]
) -> None:
    lock = kind("r", client)

    async def rows() -> AsyncIterator[int]:
        async with lock:
            yield 1

    async def collect() -> None:
        unread.clear()
        gc.collect()

    async for _ in rows():
        break
    gc.collect()  # the event loop closes the generator in a separate task while this task continues
    await peer.until(lambda peer: len(peer.of(locks.Release)) == 1)
    unread = [rows()]
    await anext(unread[0])
    await asyncio.create_task(collect(), context=contextvars.Context())
    await peer.until(lambda peer: len(peer.of(locks.Release)) == 2)


@connected()
async def test_async_generators_collected_together_release_all_leases(peer: Peer, client: aio.Client) -> None:
    """As when a proxy aborts several downloads at once, each of which holds a lease."""
    semaphore, never = aio.Semaphore(3, "s", client), asyncio.Event()

    async def rows() -> AsyncIterator[int]:
        async with semaphore:
            yield 1

    async def send() -> None:
        async for _ in rows():
            await never.wait()

    sending = [asyncio.create_task(send()) for _ in range(3)]
    await peer.until(lambda peer: len(peer.of(semaphores.Acquire)) == 3)
    await asyncio.sleep(0.01)
    for task in sending:
        task.cancel()
    await asyncio.wait(sending)
    sending.clear()
    gc.collect()
    await peer.until(lambda peer: len(peer.of(semaphores.Release)) == 3)
    assert len({release.fence for release in peer.asked(semaphores.Release)}) == 3


@connected()
async def test_rlock_is_not_reentrant_across_fork(
    peer: Peer, client: aio.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = aio.RLock("r", client)
    await lock.acquire()
    monkeypatch.setattr(forking, "_generation", forking.current_generation() + 1)
    assert await lock.acquire()
    assert len(peer.of(locks.Acquire)) == 2


@connected()
async def test_lost_rlock_raises_lock_lost_at_every_nesting_level(peer: Peer, client: aio.Client) -> None:
    lock = aio.RLock("r", client)
    await lock.acquire()
    await lock.acquire()
    await lose_session(peer, client, session=8)
    with pytest.raises(LockLost):
        await lock.acquire()
    with pytest.raises(LockLost):
        _ = lock.fence
    for _ in range(2):
        with pytest.raises(LockLost):
            await lock.release()
    with pytest.raises(NotHolder):
        await lock.release()
    assert await lock.acquire()
    assert lock.fence
    await lock.release()


# Semaphore, MultiLock, RWLock.


@connected()
async def test_closed_semaphore_rejects_acquire_and_sends_no_release(peer: Peer, client: aio.Client) -> None:
    semaphore = aio.Semaphore(2, "s", client)
    async with semaphore:
        await semaphore.delete()
    with pytest.raises(RuntimeError, match="was deleted"):
        await semaphore.acquire()
    assert not peer.of(semaphores.Release), "a lost lease must not be released"
    assert peer.asked(semaphores.Acquire) == [semaphores.Acquire(b"\xa1s", 2)]
    reported = aio.Semaphore(2, "s", client)
    peer.answers = scripted({semaphores.Acquire: lambda r: answer(r, Code.CLOSED)})
    for _ in range(2):
        with pytest.raises(SemaphoreClosed):
            await reported.acquire()
    assert len(peer.of(semaphores.Acquire)) == 2


@connected(answers=scripted({locks.Acquire: lambda r: ok(r, [77, r.operation.names[1:2]])}))
async def test_multilock_reports_which_names_it_holds(peer: Peer, client: aio.Client) -> None:
    multilock = aio.MultiLock(["a", ("b", 1), "a", b"c"], client)
    assert multilock.names == ("a", ("b", 1), b"c")
    assert not multilock.locked()
    assert await multilock.acquire(num_locks=2)
    keys = [pack_name(name) for name in multilock.names]
    assert peer.asked() == [locks.Acquire(keys, 2)]
    assert multilock.names_held == (("b", 1),), "the fake replica grants only this name"
    assert multilock.locked()
    await multilock.release()
    assert peer.asked(locks.Release) == [locks.Release(77)]
    assert not multilock.locked()
    with pytest.raises(NotHolder):
        _ = multilock.names_held


@connected()
async def test_rwlock_requests_shared_for_read_and_exclusive_for_write(
    peer: Peer, client: aio.Client
) -> None:
    rwlock = aio.RWLock("rw", client)
    async with rwlock.read() as same, rwlock.write("5s"):
        assert same is rwlock
        assert rwlock.fence == 102
    assert await rwlock.acquire_read(blocking=False)
    await rwlock.release()
    names = [b"\xa2rw"]
    assert peer.asked(locks.Acquire) == [
        locks.Acquire(names, shared=True),
        locks.Acquire(names),
        locks.Acquire(names, shared=True, wait=False),
    ]
    assert peer.asked(locks.Release) == [locks.Release(fence) for fence in (102, 101, 105)]
    peer.answers = scripted({locks.Acquire: lambda r: answer(r, Code.HELD)})
    with pytest.raises(CallTimeout, match="rwlock 'rw'"):
        async with rwlock.read(0):
            raise AssertionError
    peer.answers = scripted({locks.Release: lambda r: answer(r, Code.NOT_HOLDER)})
    with pytest.raises(RaftcoordError):
        async with rwlock.read():
            pass
    with pytest.raises(KeyError):
        async with rwlock.write():
            raise KeyError
    peer.answers = scripted({locks.Status: lambda r: ok(r, [True, [[7, 4], [8, 5]], 6])})
    assert await rwlock.status() == (0, 2, 6)
    assert await rwlock.locked()


# Claims.


@connected()
async def test_claim_is_acked_or_nacked_exactly_once(peer: Peer, client: aio.Client) -> None:
    queue = aio.Queue("q", 9, client, deliveries_max=3, dead_letter="dead")
    async with queue.claim("5s") as claim:
        assert (claim.value, claim.deliveries, claim.fence) == ("item", 1, 101)
    assert peer.asked(queues.Claim) == [
        queues.ClaimStamped(b"\xa1q", queues.Options(9, None, 3, b"\xa4dead"))
    ]
    with pytest.raises(NotHolder):
        await claim.ack()
    with pytest.raises(ZeroDivisionError):
        async with queue.claim():
            raise ZeroDivisionError
    async with queue.claim() as claim:
        await claim.nack()
    claim = await queue.claim(0)
    assert await claim is claim
    await claim.ack()
    settled = [type(operation) for operation in peer.asked(queues.Ack, queues.Nack)]
    assert settled == [queues.Ack, queues.NackExplained, queues.Nack, queues.Ack]
    assert len(peer.of(queues.Claim)) == 4
    with pytest.raises(RuntimeError, match="has no item yet"):
        _ = queue.claim().value
    assert not peer.of(sessions.Confirm), "a claim is not a loan"
    peer.answers = scripted({queues.Ack: lambda r: answer(r, Code.NOT_HOLDER)})
    with pytest.raises(QueueClosed, match="void"):
        async with queue.claim():
            pass
    peer.answers = scripted({queues.Claim: lambda r: answer(r, Code.EMPTY)})
    with pytest.raises(CallTimeout):
        await queue.claim(0)


@connected()
async def test_lock_holder_and_waiters_include_client_names(peer: Peer, client: aio.Client) -> None:
    peer.answers = scripted(
        {
            locks.Status: lambda r: ok(r, [False, [[4, 99]], 3]),
            locks.Waiters: lambda r: ok(r, [7, 5, 7]),
            sessions.ClientNames: lambda r: ok(r, [f"worker-{session}" for session in r.operation.sessions]),
        }
    )
    lock = aio.Lock("l", client)
    assert await lock.holder() == aio.ClientInfo(4, "worker-4")
    assert await lock.waiters() == [(7, "worker-7"), (5, "worker-5"), (7, "worker-7")]
    peer.answers = scripted({locks.Status: lambda r: ok(r, None), locks.Waiters: lambda r: ok(r, [])})
    before = len(peer.requests)
    assert await lock.holder() is None
    assert await lock.waiters() == []
    assert len(peer.requests) == before + 2


# `with` blocks of every kind.


@pytest.mark.parametrize("end", ["returns", "raises", "is cancelled"])
@pytest.mark.parametrize("name", BLOCKS)
@connected()
async def test_with_block_releases_on_return_exception_and_cancellation(
    peer: Peer, client: aio.Client, name: str, end: str
) -> None:
    async def work() -> None:
        async with BLOCKS[name](client):
            assert not peer.of(*GIVEN_BACK)
            entered.set()
            if end == "raises":
                raise ZeroDivisionError
            if end == "is cancelled":
                await asyncio.sleep(60)

    entered = asyncio.Event()
    task = asyncio.ensure_future(work())
    await entered.wait()
    if end == "is cancelled":
        task.cancel()
    (error,) = await asyncio.gather(task, return_exceptions=True)
    expected = {"returns": type(None), "raises": ZeroDivisionError, "is cancelled": asyncio.CancelledError}
    assert type(error) is expected[end]
    await peer.until(lambda peer: bool(peer.of(*GIVEN_BACK)))
    (given_back,) = peer.asked(*GIVEN_BACK)
    if "claim" in name:
        assert isinstance(given_back, queues.Ack) == (end == "returns")
