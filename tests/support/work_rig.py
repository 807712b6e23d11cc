"""A replica in this process, and workers that run `Queue.work` in either form."""

import asyncio
import contextlib
import functools
import inspect
import threading

import raftcoord
from raftcoord import aio
from raftcoord.runtime import Runtime
from tests.support.autojump_loop import LoopClock, jumping_loop, let_pass
from tests.support.server_harness import free_address, serving


class Rig:
    """A replica, the queue `jobs` of an observer, and workers with their own clients.

    Attributes:
        gate: the default handler waits for it.
        started, running: the values of the default handler's jobs.
        sent: the operations of all clients.
    """

    def __init__(self, form, directory, sent):
        self.is_blocking, self.sent = form == "blocking", sent
        self.api = raftcoord if self.is_blocking else aio
        self._serve = functools.partial(
            serving, directory, listen=free_address(), peers={"r1": free_address()}
        )
        self._stack, self.replica = contextlib.AsyncExitStack(), contextlib.AsyncExitStack()
        self.gate, self.started, self.running = asyncio.Event(), [], []

    async def __aenter__(self):
        self._stack.push_async_callback(self.replica.aclose)
        jumping_loop().inlines_threads = not self.is_blocking  # so that a slow disk takes no virtual time
        await self.start_replica()
        if self.is_blocking:  # a waiting thread keeps the replica's clock from jumping
            ended = threading.Event()
            jumping_loop().run_in_executor(None, ended.wait)
            self._stack.callback(ended.set)
        self.jobs = aio.Queue("jobs", client=self.client(aio))
        return self

    async def __aexit__(self, *error):
        self.gate.set()
        await self._stack.aclose()

    async def start_replica(self):
        self.server = await self.replica.enter_async_context(self._serve())

    def client(self, api=None, **options):
        if (api := api or self.api) is aio:
            options["runtime"] = Runtime(clock=LoopClock())
        client = api.Client(self.server.config.listen, set_as_default=False, **options)
        self._stack.push_async_callback(self.call, client.close)
        return client

    def queue(self, **options):
        return self.api.Queue("jobs", client=self.client(**options))

    async def fill(self, count, **options):
        options = {"dead_letter": False, **options}
        await aio.Queue("jobs", client=self.jobs.client, **options).put_many(range(count))

    async def call(self, method, *arguments):
        """Call a method of either API."""
        if inspect.iscoroutinefunction(method):
            return await method(*arguments)
        return await asyncio.to_thread(method, *arguments)

    async def gated(self, claim):
        self.started.append(claim.value)
        self.running.append(claim.value)
        try:
            await self.gate.wait()
        finally:
            self.running.remove(claim.value)

    def work(self, handler=None, queue=None, *, as_is=False, **options):
        """Start a worker, and return its task. A blocking job waits for the async handler."""
        handler, self.worked, loop = handler or self.gated, queue or self.queue(), jumping_loop()
        if not self.is_blocking:
            return asyncio.create_task(self.worked.work(handler, **options))

        def blocking(claim):
            return asyncio.run_coroutine_threadsafe(handler(claim), loop).result()

        work = functools.partial(self.worked.work, handler if as_is else blocking, **options)
        return asyncio.create_task(asyncio.to_thread(work))

    async def stop(self, task):
        self.worked.stop_claims()
        self.gate.set()
        await task

    async def left(self):
        """Return the deliveries of each item in the queue. None may be claimed."""
        assert not await self.jobs.claimed()
        items = [item for delayed in (False, True) async for item in self.jobs.items(delayed=delayed)]
        return {item.value: item.deliveries for item in items}

    async def crash_on(self, count):
        """End a session that holds the first items."""
        async with self.client(aio) as client:
            held = [await aio.Queue("jobs", client=client).claim() for _ in range(count)]
            assert held

    async def until_waiting(self, count=1):
        """Wait until this many claims block in the replica."""
        async with asyncio.timeout(60):
            while (await self.jobs.status()).idle_consumers < count:
                await let_pass(0.01)

    def of(self, *kinds):
        return [operation for operation in self.sent if isinstance(operation, kinds)]
