"""Fenced locks: which writes they reject after a loss, and which they leave alone."""

import asyncio
import contextlib
import gc
import pickle
from functools import partial

import pytest

from raftcoord import aio
from raftcoord.client.fencing import context as fencing
from raftcoord.client.fencing.locks import LockFence
from raftcoord.objects.semaphore.handle import SemaphoreClosed
from raftcoord.protocol.errors import LockLost, OutcomeUnknown
from tests.support.autojump_loop import let_pass
from tests.support.fenced_writes import client_of, lose_session, outcome, write_everything

BLOCKS = {
    "lock": partial(aio.Lock, "l"),
    "rlock": partial(aio.RLock, "l"),
    "multilock": partial(aio.MultiLock, ["l", "m"]),
    "semaphore": partial(aio.Semaphore, 1, "l"),
    "election": partial(aio.Election, "l"),
    "read": lambda **options: aio.RWLock("l", **options).read(),
    "write": lambda **options: aio.RWLock("l", **options).write(),
}
every_block = pytest.mark.parametrize("block", BLOCKS.values(), ids=BLOCKS)


@every_block
@pytest.mark.parametrize("fenced", [None, True])
async def test_fenced_block_rejects_every_write_from_loss_until_release(server, block, fenced):
    async with client_of(server) as client:
        with contextlib.suppress(LockLost):
            async with block(fenced=fenced):
                await lose_session(client)
                outcomes = await write_everything(client)
                read = await aio.Variable("x").get(default=None)
        assert (set(outcomes), read) == ({LockLost}, None)
        assert LockLost not in await write_everything(client)
        await asyncio.gather(aio.Variable("x").set(1))


@pytest.mark.parametrize("kind", ["lock", "semaphore"])
async def test_fenced_writes_have_their_usual_results_while_lock_is_held(server, kind):
    async with client_of(server) as client:
        expected = await write_everything(client, "plain")
        async with BLOCKS[kind](fenced=True):
            assert await write_everything(client) == expected


@every_block
@pytest.mark.parametrize("fenced", [None, True])
async def test_fenced_set_takes_one_request_and_block_leaves_no_fence(server, block, fenced):
    before = set(fencing.in_force)
    async with client_of(server) as client:
        for _ in range(3):
            async with block(fenced=fenced):
                sent = client.core.session.state.last_sequence
                await aio.Variable("x").set(1)
                assert client.core.session.state.last_sequence == sent + 1
        assert fencing.in_force <= before


async def test_fenced_write_queued_before_loss_is_not_sent_in_next_session(server):
    async with client_of(server) as client:
        await aio.Lock("l", fenced=True).acquire()
        client.core.disconnect("test")
        asyncio.get_running_loop().call_soon(client.core.on_session_lost, client.core.session, "test")
        assert await outcome(aio.Variable("x").set(1)) is LockLost
        assert await aio.Variable("x").get(default=None) is None
    async with client_of(server):  # closing the client has released the lock
        await aio.Variable("x").set(1)


@every_block
@pytest.mark.parametrize("is_lost", [False, True])
async def test_child_task_stays_fenced_only_if_lock_was_lost(server, block, is_lost):
    resume = asyncio.Event()

    async def child():
        await resume.wait()
        return await outcome(asyncio.create_task(aio.Variable("x").add()))

    async with client_of(server) as client:
        with contextlib.suppress(LockLost):
            async with block(fenced=True):
                task = asyncio.create_task(child())
                if is_lost:
                    await lose_session(client)
        await lose_session(client)
        resume.set()
        assert await task == (LockLost if is_lost else 1)


async def test_fence_follows_caller_when_other_tasks_run_its_calls(server):
    async with client_of(server) as client:
        lock, variable = aio.Lock("l", fenced=True), aio.Variable("x")
        await asyncio.gather(lock.acquire())
        await lose_session(client)
        assert await outcome(asyncio.gather(variable.add())) is LockLost
        assert await outcome(asyncio.gather(lock.release())) is LockLost
        assert await asyncio.gather(variable.add()) == [1]


async def test_lost_lock_fences_without_its_handle_and_inside_newer_lock(server):
    async with client_of(server) as client:
        await aio.Lock("l", fenced=True).acquire()
        await lose_session(client)
        gc.collect()
        async with aio.Lock("m", fenced=True):
            with pytest.raises(LockLost, match="fenced lock 'l'"):
                await aio.Variable("x").set(1)


async def test_reacquiring_lost_fenced_lock_allows_writes_again(server):
    async with client_of(server) as client:
        election = aio.Election("l", fenced=True)
        await election.acquire()
        await lose_session(client)
        await election.acquire()
        assert await aio.Variable("x").add() == 1
        assert await election.leader() == client.name


async def test_lost_lock_stops_earlier_tasks_but_not_callbacks_or_service_registration(server):
    async with client_of(server) as client:
        variable, service, resume = aio.Variable("x"), aio.Service("web"), asyncio.Event()

        async def bystander():
            await resume.wait()
            return await outcome(variable.add())

        lock = aio.Lock("l", fenced=True, on_lost=variable.add)
        async with aio.Lock("l"):
            assert not await lock.acquire(timeout=0)
        task = asyncio.create_task(bystander())
        await lock.acquire()
        await service.register("here")
        await lose_session(client)
        await let_pass(1)
        resume.set()
        assert (await task, await variable.get()) == (LockLost, 1)
        assert await service.addresses() == ["here"]
        await service.leave()
        assert await service.addresses() == []


@pytest.mark.parametrize("is_same_handle", [False, True])
async def test_closing_fenced_semaphore_rejects_writes_of_its_holders(server, is_same_handle):
    async with client_of(server) as client:
        semaphore = aio.Semaphore(1, "l", fenced=True)
        with contextlib.suppress(SemaphoreClosed):
            async with semaphore:
                await asyncio.create_task((semaphore if is_same_handle else aio.Semaphore(1, "l")).delete())
                outcomes = await write_everything(client)
        assert set(outcomes) == {LockLost}
        assert await aio.Variable("x").add() == 1


@pytest.mark.parametrize("kind", ["lock", "election"])
async def test_release_of_fenced_lock_waits_for_pipelined_writes(server, kind):
    async with client_of(server) as client, client.pipeline() as pipeline:
        lock, queue = BLOCKS[kind](fenced=True), aio.Queue("q", 1)
        await lock.acquire()
        for number in range(2):
            await pipeline.put(queue, number)
        released, was_locked = await outcome(lock.release(timeout=1)), await lock.locked()
        await queue.get()
        await let_pass(1)
        assert (released, was_locked) == (OutcomeUnknown, True)
        assert (pipeline.done, await lock.locked()) == (2, False)


async def test_pipelined_write_keeps_fences_of_its_own_call(server):
    async with client_of(server) as client:
        lock, variable, pipeline = aio.Lock("l", fenced=True), aio.Variable("x"), client.pipeline()
        await lock.acquire()
        await lose_session(client)
        with fencing.fenced_by(()):  # as another task would
            await pipeline.set(variable, 1)
            await pipeline.set(variable, 2)
        assert await outcome(pipeline.set(variable, 3)) is LockLost
        await pipeline.flush()
        assert await variable.get() == 2


async def test_schedule_run_ends_with_fenced_lock(server):
    async with client_of(server) as client:
        await aio.Election("l", fenced=True).acquire()
        running = asyncio.create_task(aio.Schedule("s", into="q", every="1h").run())
        await let_pass(1)
        await lose_session(client)
        assert await asyncio.wait_for(outcome(running), 10) is LockLost


async def test_write_through_other_client_fails_once_loss_is_known(server):
    async with client_of(server) as other, client_of(server) as client:
        variable = aio.Variable("x", other)
        await aio.Lock("l", client, fenced=True).acquire()
        assert [await variable.add(), await variable.add()] == [1, 2]
        await lose_session(client)
        assert await outcome(variable.add()) is LockLost


@pytest.mark.parametrize(
    "block",
    [*(partial(block, fenced=False) for block in BLOCKS.values()), partial(aio.Semaphore, 2, "l")],
    ids=[*BLOCKS, "two leases"],
)
async def test_unfenced_block_writes_after_loss(server, block):
    async with client_of(server) as client:
        with contextlib.suppress(LockLost):
            async with block():
                await lose_session(client)
                await aio.Variable("x").add()
        assert await aio.Variable("x").get(default=None) == 1


@pytest.mark.parametrize("kind", ["lock", "rlock", "multilock", "semaphore", "election"])
async def test_acquire_returns_real_booleans(server, kind):
    async with client_of(server):
        assert await BLOCKS[kind]().acquire() is True
        assert [await BLOCKS[kind]().acquire(timeout=timeout) is False for timeout in (0, 0.1, 2)] == [
            True
        ] * 3


@pytest.mark.parametrize("kind", ["lock", "rlock", "semaphore", "election"])
async def test_new_grant_of_mutex_replaces_fence_of_another_handle(server, kind):
    async with client_of(server) as client:
        first, second = BLOCKS[kind](), BLOCKS[kind]()
        await first.acquire()
        await lose_session(client)
        await second.acquire()
        assert await aio.Variable("x").add() == 1


@pytest.mark.parametrize(
    ("fenced", "keeps_handle", "second"), [(None, False, 1), (None, True, LockLost), (True, False, LockLost)]
)
async def test_default_fence_without_handle_ends_after_one_refusal(server, fenced, keeps_handle, second):
    async with client_of(server) as client:
        locks = [aio.Lock(name, fenced=fenced) for name in "ab"]
        await locks[0].acquire(), await locks[1].acquire()
        if not keeps_handle:
            locks.clear()
        await lose_session(client)
        gc.collect()
        assert [await outcome(aio.Variable("x").add()) for _ in range(2)] == [LockLost, second]


async def test_default_fence_checks_another_client_of_its_cluster(server):
    async with client_of(server) as other, client_of(server) as client:
        await (lock := aio.Lock("l", client)).acquire()
        assert await aio.Variable("x", other).add() == 1
        await lose_session(client)
        assert await outcome(aio.Variable("x", other).add()) is LockLost
        assert await outcome(lock.release()) is LockLost


async def test_wait_that_began_under_lock_survives_session_loss_after_release(server):
    async with client_of(server) as client:
        async with aio.Lock("l"):
            waiting = asyncio.create_task(aio.Queue("q").get(timeout=60))
            await let_pass(1)
        await lose_session(client)
        await aio.Queue("q").put("item")
        assert await waiting == "item"


@pytest.mark.parametrize("kind", ["lock", "rlock", "multilock", "semaphore", "election"])
async def test_fenced_option_is_pickled_only_if_set(server, kind):
    async with client_of(server):
        assert b"fenced" not in pickle.dumps(BLOCKS[kind]())
        assert pickle.loads(pickle.dumps(BLOCKS[kind](fenced=True)))._holdings.is_fenced  # noqa: S301
        assert not pickle.loads(pickle.dumps(BLOCKS[kind](fenced=False)))._holdings.is_fenced  # noqa: S301


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lock", "rlock"])
async def test_failed_and_nested_acquisitions_leave_no_fences_behind(server, kind):
    def count_fences():
        gc.collect()
        return sum(type(each) is LockFence for each in gc.get_objects())

    async with client_of(server), BLOCKS[kind](fenced=True) as lock:
        before = count_fences()
        for _ in range(100):
            if await lock.acquire(timeout=0):
                await lock.release()
        assert count_fences() <= before + 10  # the contexts of pending timers keep a few


async def test_hold_dropped_while_its_session_ends_leaves_no_fence(server):
    """Another thread can release a hold after the client has listed the holds to report as lost."""
    async with client_of(server) as client:
        lock = aio.Lock("l")
        client.core.call_when_lost("earlier", lambda _: lock._holdings.forget(lock._hold))
        await lock.acquire()
        await lose_session(client)
        assert await aio.Variable("x").add() == 1


@every_block
async def test_lost_lock_with_fenced_true_stops_its_client_after_its_task_has_ended(server, block):
    async with client_of(server) as client:
        variable = aio.Variable("x")

        async def start():
            await block(fenced=True).__aenter__()

        await asyncio.gather(start())
        await variable.add()
        await lose_session(client)
        gc.collect()  # the application has no reference to the lock, its task or its session
        assert (await outcome(variable.add()), await variable.get()) == (LockLost, 1)


async def test_explicit_hold_protects_election_won_in_another_task(server):
    async with client_of(server) as client:
        election, variable = aio.Election("l", fenced=True), aio.Variable("x")

        async def start():
            await election.acquire()

        async def write(transaction):
            transaction.hold(election)
            transaction.add(variable)

        await asyncio.gather(start())
        await client.transact(write)
        await lose_session(client)
        with pytest.raises(LockLost) as caught:
            await client.transact(write)
        assert (caught.value.applied, await outcome(election.resign())) == ("no", LockLost)
        assert await variable.add() == 2


@every_block
async def test_new_grant_supersedes_only_inherited_fence_of_same_lock(server, block):
    resume = asyncio.Event()

    async def child():
        await resume.wait()
        outcomes = []
        for held in (aio.Lock("other", fenced=True), block(fenced=True), contextlib.nullcontext()):
            async with held:
                outcomes.append(await outcome(aio.Variable("x").add()))
        return outcomes

    async with client_of(server) as client:
        with contextlib.suppress(LockLost):
            async with block(fenced=True):
                task = asyncio.create_task(child())
                await lose_session(client)
        resume.set()
        assert await task == [LockLost, 1, LockLost]


async def test_lock_lost_says_whether_write_may_have_taken_effect(server):
    async def applied():
        with pytest.raises(LockLost) as caught:
            await aio.Variable("x").add()
        return pickle.loads(pickle.dumps(caught.value)).applied  # noqa: S301

    async with client_of(server) as client:
        await aio.Lock("l", fenced=True).acquire()
        asyncio.get_running_loop().call_soon(client.core.on_session_lost, client.core.session, "test")
        assert [await applied(), await applied()] == ["unknown", "no"]
    async with client_of(server):
        await aio.Semaphore(1, "s", fenced=True).acquire()
        await aio.Semaphore(1, "s").delete()
        assert await applied() == "no"


async def test_suspending_fences_spares_locks_acquired_meanwhile(server):
    async with client_of(server) as client:
        await aio.Lock("l", fenced=True).acquire()
        await lose_session(client)
        with fencing.suspended():
            assert await aio.Variable("x").add() == 1
            await aio.Lock("m", fenced=True).acquire()
            await lose_session(client)
            assert await outcome(aio.Variable("x").add()) is LockLost
