"""An application whose processes are replaced while it runs, on a real replica in virtual time.

A release is an `async def` that takes a `Process`. Nothing catches its errors, so a process that ends with an
exception fails the deploy.
"""

import asyncio
import functools
from collections import Counter
from unittest import mock

from raftcoord import aio
from raftcoord.server import frontend
from tests.support.autojump_loop import run
from tests.support.fake_replica import on_jumping_time
from tests.support.server_harness import serving

STEP_S = 1.0  # how long a process waits between two pieces of work
EPOCH_MS = 1_800_000_000_000  # 08:00 UTC


def now():
    return asyncio.get_running_loop().time()


def _wall_clock_ms():
    return EPOCH_MS + round(now() * 1000)


def connect(address):
    return aio.Client(address, set_as_default=False, **on_jumping_time({"session_ttl": 60}))


class Process:
    """One running copy of a release, with its own session."""

    def __init__(self, app, release):
        self.app, self.release, self.client = app, release, connect(app.address)
        self.stopping = asyncio.Event()
        self._task = app.tasks.create_task(self._run())

    async def _run(self):
        async with self.client:
            await self.release(self)

    async def pause(self):
        """Wait for one step, and return whether to go on."""
        await asyncio.sleep(STEP_S)
        return not self.stopping.is_set()

    async def stop(self):
        self.stopping.set()
        await asyncio.wait([self._task])


class Application:
    """The processes by role, an operator's client, and the numbers of the jobs that were sent and done."""

    def __init__(self, address, client, tasks):
        self.address, self.client, self.tasks = address, client, tasks
        self.sent, self.done = [], []
        self._processes = {}

    def new_job(self):
        self.sent.append(len(self.sent))
        return self.sent[-1]

    def queue(self, name="jobs"):
        return aio.Queue(name, client=self.client)

    async def deploy(self, **releases):
        """Replace each role's process in turn. The old process restarts once while the new one runs."""
        for role, release in releases.items():
            new = Process(self, release)
            await asyncio.sleep(2.5 * STEP_S)
            if old := self._processes.pop(role, None):
                await old.stop()
                old = Process(self, old.release)
                await asyncio.sleep(2.5 * STEP_S)
                await old.stop()
            self._processes[role] = new

    async def stop(self, role):
        if process := self._processes.pop(role, None):
            await process.stop()

    async def drain(self):
        """Wait for the jobs that were sent so far."""
        sent, deadline = set(self.sent), now() + 60
        while missing := sent - set(self.done):
            assert now() < deadline, f"jobs were lost or dead-lettered: {missing}"
            await asyncio.sleep(STEP_S)

    async def finish(self):
        await self.stop("producer")
        await self.drain()
        for role in list(self._processes):
            await self.stop(role)
        assert self.done
        assert Counter(self.done) == Counter(self.sent)
        assert await self.queue("dead").qsize() == 0


def in_virtual_time(deploy):
    """Turn `async def deploy(app, …)` into a function of a directory. Every job must be done exactly once."""

    async def main(directory, *arguments, **options):
        with mock.patch.object(frontend, "wall_clock_ms", _wall_clock_ms):
            async with serving(directory) as server, connect(server.config.listen) as client:
                try:
                    async with asyncio.timeout(3600), asyncio.TaskGroup() as tasks:
                        app = Application(server.config.listen, client, tasks)
                        await deploy(app, *arguments, **options)
                        await app.finish()
                except ExceptionGroup as errors:
                    raise errors.exceptions[0] from None

    return functools.wraps(deploy)(lambda *arguments, **options: run(main(*arguments, **options)))


def _jobs(process, options):
    defaults = {"name": "jobs", "deliveries_max": 1, "dead_letter": "dead"}
    return aio.Queue(client=process.client, **defaults | options)


def producer(make=int, **options):
    """Return a release that enqueues `make(number)` at each step. Every third job is delayed."""

    async def release(process):
        jobs = _jobs(process, options)
        while await process.pause():
            number = process.app.new_job()
            await jobs.put(make(number), delay=8 * STEP_S if number % 3 == 2 else None)

    return release


def worker(work=None, **options):
    """Return a release that does jobs. `work(process, claim)` can return False to fail a delivery."""

    async def release(process):
        jobs = _jobs(process, options)
        stopping = asyncio.ensure_future(process.stopping.wait())
        stopping.add_done_callback(lambda _: jobs.stop_claims())
        async for claim in jobs.claims():
            async with claim:
                if work and await work(process, claim) is False:
                    await claim.nack()
                else:
                    process.app.done.append(getattr(claim.value, "number", claim.value))

    return release


def repeating(step):
    """Return a release that does `step(client)` as one job at each step."""

    async def release(process):
        while await process.pause():
            number = process.app.new_job()
            await step(process.client)
            process.app.done.append(number)

    return release
