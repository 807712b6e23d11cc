"""Nested `RWLock.read` blocks: they never wait for a writer, and the writer still gets the lock alone."""

import asyncio
import contextlib
import contextvars
import gc
import itertools
import math
import weakref

import pytest

import raftcoord
from raftcoord import aio
from raftcoord.client.fencing import context as fencing
from raftcoord.client.fencing import writes
from raftcoord.objects.lock import operations as locks
from raftcoord.protocol.errors import CallTimeout, Code, LockLost, NotHolder, SessionLost
from raftcoord.protocol.sessions import CloseSession
from raftcoord.runtime import Runtime
from tests.support.autojump_loop import LoopClock, let_pass, until
from tests.support.fake_replica import answer, connected, granted, nothing, scripted, threaded
from tests.support.interrupt_helpers import enter, pytestmark
from tests.support.interrupt_helpers import until as run_until
from tests.support.interrupting import interrupted_in_this_thread

__all__ = ["pytestmark"]


@contextlib.asynccontextmanager
async def client_of(server):
    async with aio.Client(server.config.listen, runtime=Runtime(clock=LoopClock())) as client:
        async with asyncio.timeout(60):  # a deadlock, in virtual time
            yield client


async def start_writer():
    """Start a task that takes the write lock once, and return it when it is waiting."""

    async def write():
        async with aio.RWLock("t").write():
            pass

    writer = asyncio.create_task(write())
    await let_pass(0.1)
    assert not writer.done()
    return writer


async def entered(block):
    await block.__aenter__()
    return block


async def leave(block):
    await block.__aexit__(None, None, None)


@pytest.mark.parametrize("method", ["read", "guard_read"])
@pytest.mark.parametrize("is_same_handle", [True, False])
async def test_nested_read_passes_a_waiting_writer(server, method, is_same_handle):
    async with client_of(server):
        async with aio.RWLock("t").read(timeout=5) as outer:
            fence, writer = outer.fence, await start_writer()
            inner = outer if is_same_handle else aio.RWLock("t")
            for _ in range(2):
                async with getattr(inner, method)(), inner.read(math.inf):
                    assert inner.fence == fence
                assert (await outer.status(), outer.fence) == ((0, 1, 1), fence)
        await writer


async def test_nested_read_has_its_own_grant_if_no_writer_waits(server):
    async with client_of(server), aio.RWLock("t").read() as table:
        outer = table.fence
        async with table.read():
            assert ((await table.status()).readers, table.fence > outer) == (2, True)


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))), ids=str)
async def test_last_block_to_end_releases_a_shared_grant(server, order):
    async with client_of(server):
        table = aio.RWLock("t")
        blocks = [await entered(table.read())]
        writer = await start_writer()
        blocks += [await entered(table.read()), await entered(aio.RWLock("t").read())]
        for index in order:
            assert await table.status() == (0, 1, 1)
            await leave(blocks[index])
        await writer


async def test_release_inside_a_nested_block_ends_only_that_block(server):
    async with client_of(server):
        async with aio.RWLock("t").read() as table:
            writer, inner = await start_writer(), await entered(table.read())
            with pytest.raises(ValueError, match="not a duration"):
                await table.release(timeout="soon")
            await table.release()
            with pytest.raises(NotHolder):
                await leave(inner)
            assert await table.status() == (0, 1, 1)
        await writer


async def waits(work):
    try:
        async with asyncio.timeout(1):
            await work
    except TimeoutError:
        return True
    return False


async def test_every_other_request_waits_behind_the_writer(server):
    async with client_of(server) as client, aio.Client(client.address, set_as_default=False) as other:
        async with aio.RWLock("t").read() as table:
            writer = await start_writer()
            async with table.read():
                assert await waits(table.acquire_read())
            assert await waits(entered(table.write()))
            assert await waits(asyncio.create_task(entered(table.read())))
            assert await waits(entered(aio.RWLock("t", other).read()))
            with pytest.raises(CallTimeout):
                await entered(table.read(timeout=0.5))
        await writer


@pytest.mark.parametrize("outer", ["acquire_read", "write", "another lock"])
async def test_only_a_read_block_of_the_same_lock_lends_its_grant(server, outer):
    async with client_of(server):
        table = aio.RWLock("t")
        await (entered(table.write()) if outer == "write" else table.acquire_read())
        writer = await start_writer()
        async with aio.RWLock("u").read() if outer == "another lock" else contextlib.nullcontext():
            assert await waits(entered(table.read()))
        await table.release()
        await writer


async def test_overlapping_blocks_cannot_pass_a_grant_on_and_starve_the_writer(server):
    async with client_of(server):
        table = aio.RWLock("t")
        first, writer = await entered(table.read()), await start_writer()
        second = await entered(table.read())
        await leave(first)
        assert await waits(entered(table.read()))
        await leave(second)
        await writer


async def test_block_that_ends_during_the_request_lends_nothing(server):
    async with client_of(server):
        table = aio.RWLock("t")
        outer, writer = await entered(table.read()), await start_writer()
        fence, leaving = table.fence, asyncio.create_task(leave(outer))
        async with table.read():
            assert table.fence > fence
        await asyncio.gather(writer, leaving)


async def test_any_open_block_with_its_own_grant_lends_it(server):
    async with client_of(server):
        table = aio.RWLock("t")
        first = await entered(table.read())
        async with table.read():
            await leave(first)
            writer = await start_writer()
            assert not await waits(entered(table.read()))
            await table.release()
        await writer


async def test_subclass_sees_one_unchanged_call_for_each_block(server):
    calls = []

    class Counted(aio.RWLock):
        async def acquire_read(self, timeout=None):
            async with aio.RWLock("u").read(), aio.RWLock("u").read():
                calls.append((timeout, bool(await super().acquire_read(timeout=timeout))))
            return True

    async with client_of(server):
        async with Counted("t").read() as table:
            writer = await start_writer()
            async with table.read():
                assert calls == [(None, True)] * 2
        await writer


async def test_subclass_that_never_waits_is_refused_in_a_nested_block_too(server):
    class Impatient(aio.RWLock):
        async def acquire_read(self, blocking=True, timeout=None):
            return await super().acquire_read(blocking=False)

    async with client_of(server):
        async with Impatient("t").read() as table:
            writer = await start_writer()
            with pytest.raises(CallTimeout):
                await entered(table.read())
        await writer


async def test_loss_reaches_every_block_and_a_lost_grant_is_not_lent(server):
    losses = []
    async with client_of(server) as client:
        outer = await entered(aio.RWLock("t", on_lost=lambda: losses.append("outer")).read())
        writer = await start_writer()
        inner = await entered(aio.RWLock("t", on_lost=lambda: losses.append("inner")).read())
        client.core.dispatcher._start_internal(CloseSession(), None)
        await until(lambda: len(losses) == 2)
        with pytest.raises(SessionLost):
            await writer
        async with aio.RWLock("t").write():
            assert await waits(entered(aio.RWLock("t").read()))
        for block in inner, outer:
            with pytest.raises(LockLost):
                await leave(block)


async def test_fenced_nested_block_flushes_its_writes_and_lifts_its_fence(server):
    async with client_of(server) as client:
        variable = aio.Variable("x")
        async with aio.RWLock("t", fenced=False).read(), client.pipeline() as pipeline:
            writer = await start_writer()
            async with aio.RWLock("t", fenced=True).read():
                (fence,) = writes.for_write(client.core)
                await pipeline.set(variable, 1)
            assert (await variable.get(default=None), fence.stage.name) == (1, "LIFTED")
        await writer


async def test_shared_grant_outlasts_the_flush_of_a_cancelled_exit(server):
    async with client_of(server):
        flushed = asyncio.Event()
        async with aio.RWLock("t", fenced=False).read() as table:
            writer = await start_writer()
            inner = await entered(aio.RWLock("t", fenced=True).read())
            writes.for_buffered_write(table.client.core, flushed.wait)
            assert await waits(leave(inner))
        assert await table.status() == (0, 1, 1)
        flushed.set()
        await writer


@pytest.mark.parametrize("ends", [True, False])
async def test_record_of_open_blocks_keeps_nothing_alive(server, ends):
    async def read():
        block = await entered(aio.RWLock("t").read())
        if ends:
            await leave(block)

    async with client_of(server):
        reader = asyncio.create_task(read())
        await reader
    reader = weakref.ref(reader)
    await let_pass(0.1)
    gc.collect()
    assert reader() is None


def writer_is_waiting(request):
    """Refuse every request that does not wait."""
    return granted(request) if request.operation.wait else answer(request, Code.HELD)


CONTENDED = scripted({locks.Acquire: writer_is_waiting})


@connected(answers=scripted({locks.Acquire: lambda it: granted(it) if it.operation.wait else nothing(it)}))
async def test_nested_read_shares_the_grant_if_no_leader_responds(client):
    async with aio.RWLock("t", client).read() as outer, aio.RWLock("t", client).read() as inner:
        assert inner.fence == outer.fence


@threaded(answers=CONTENDED)
def test_fence_of_a_threads_nested_block_reaches_copies_of_its_context(client):
    with raftcoord.RWLock("t", client, fenced=False).read(), raftcoord.RWLock("t", client).read():
        state = contextvars.copy_context().run(client.run, asyncio.to_thread(fencing.current.get))
        assert len(state.fences) == 1


@pytest.mark.slow
@pytest.mark.parametrize("fenced", [False, True])
@threaded(answers=CONTENDED)
def test_nested_block_interrupted_at_any_point_ends_only_its_own_share(client, peer, fenced):
    table = raftcoord.RWLock("t", client, fenced=fenced)
    enter(table.read())  # the first use may import modules
    for place in itertools.count():
        peer.requests.clear()
        with table.read(), table.read():
            fence = table.fence
            where = interrupted_in_this_thread(place, lambda: enter(table.read()), "")
            enter(table.read())
            run_until(lambda: len(list(table._aio._holdings)) == 2, client, f"wrong holds after {where}")
            assert not peer.asked(locks.Release), where
        run_until(lambda: peer.asked(locks.Release), client, f"no release after {where}")
        assert peer.asked(locks.Release) == [locks.Release(fence)], where
        if where is None:
            break
    assert place > 15


@threaded(answers=CONTENDED)
def test_interrupted_nested_block_releases_the_grant_if_the_outer_block_has_ended(client, peer):
    table = raftcoord.RWLock("t", client)
    outer = table.read()
    outer.__enter__()

    def interrupt(result):
        outer.__exit__(None, None, None)
        assert not peer.asked(locks.Release)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        client.run(table._aio.read().__aenter__(), interrupt)
    run_until(lambda: peer.asked(locks.Release), client, "the grant was never released")
