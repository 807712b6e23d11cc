"""A fence gives way to a later grant also when its lease, and not its session, has ended."""

import asyncio
import contextlib

import pytest

from raftcoord import LockLost, SemaphoreClosed, aio
from raftcoord.runtime import Runtime
from tests.support.autojump_loop import LoopClock


async def test_child_task_writes_again_under_its_own_lease(server):
    resume = asyncio.Event()

    async def child():
        await resume.wait()
        with pytest.raises(LockLost):
            await aio.Variable("x").add()
        async with aio.Semaphore(1, "s", fenced=True):
            return await aio.Variable("x").add()

    async with aio.Client(server.config.listen, runtime=Runtime(clock=LoopClock())):
        with contextlib.suppress(SemaphoreClosed):
            async with aio.Semaphore(1, "s", fenced=True):
                task = asyncio.create_task(child())
                await aio.Semaphore(1, "s").delete()
        resume.set()
        assert await task == 1
